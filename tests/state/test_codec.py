"""Untrusted bytes decode to the intended value or raise `Malformed`, and formats never drift.

`python -m tests.state.test_codec` (from the project's root) rewrites fixtures/wire/. Run it only
for a deliberate change of a format.
"""

import tracemalloc
from random import Random
from typing import Any, get_args

import msgpack
import pytest
from attrs import evolve, frozen
from hypothesis import given, settings
from hypothesis import strategies as st

from nefia.api.task_facts import Ending
from nefia.raft import messages as m
from nefia.raft.configuration import (
    MAX_KEYS,
    MAX_REVOCATIONS,
    Configuration,
    Member,
    Note,
    RevokedKey,
    RevokedName,
)
from nefia.raft.entries import Entry, Payload, SnapshotMeta
from nefia.raft.leader import MAX_APPEND_BYTES, MAX_APPEND_ENTRIES
from nefia.raft.log import Log
from nefia.state import codec
from nefia.state import commands as c
from nefia.state.codec import MESSAGES, RECORDS, Codec, Malformed, decode_batch
from nefia.state.commands import Batch, Change
from nefia.state.records import KINDS, Outcome, ServiceChange, TaskState
from tests import ROOT
from tests.state import wire_records

FIXTURES = ROOT / "fixtures" / "wire"

TWO_MEMBERS = Configuration(
    (
        Member("node-1", "10.99.0.1:9700", voter=True, instance="00112233aabbccdd", features=1),
        Member(
            "node-2", "[fd00::2]:9700", voter=False, promote=True, keys=("0a", "1b"), named=True
        ),
    ),
    Note("added", "node-2", "more room", 1_234_567, 0),
    (RevokedKey("2c", 70_000, 3),),
    names_only=True,
    revoked_names=(RevokedName("node-3", 1_766_000_000, 70_000, 3),),
)
ENTRIES = (Entry(8, 3), Entry(9, 3, b'{"n": 1}'), Entry(10, 3, TWO_MEMBERS))
SNAPSHOT = SnapshotMeta(7, 2, TWO_MEMBERS, 5)
LINE: dict[str, Any] = {"sender": "node-1", "recipient": "node-2", "term": 3}
TASK = c.NewTask(b'"a"', "mail", "web-1", -5, 250, "once", 7)

MESSAGE_EXAMPLES: tuple[m.Message, ...] = (
    m.PreVote(**LINE, round=4, last_log_index=9, last_log_term=2),
    m.PreVoteReply(**LINE, round=4, granted=False, removed_by=12),
    m.RequestVote(**LINE, last_log_index=9, last_log_term=2, transfer=True),
    m.VoteReply(**LINE, granted=True, tenure_left_ms=700),
    m.AppendEntries(
        **LINE,
        prev_log_index=7,
        prev_log_term=2,
        entries=ENTRIES,
        commit_index=6,
        round=70_000,
        tenure_ms=1000,
    ),
    m.AppendReply(**LINE, round=2**40, success=False, prev_log_index=7, hint_index=5, hint_term=1),
    m.InstallSnapshot(**LINE, snapshot=SNAPSHOT, round=5),
    m.InstallSnapshotReply(**LINE, match_index=7, round=5),
    m.TimeoutNow(**LINE),
    m.RepairReply(**LINE, round=5, success=True, match_index=7, generation=2**52, has_amnesia=True),
    m.RepairComplete(**LINE, generation=2**52),
    m.Heartbeat(**LINE, round=70_000, tenure_ms=1000),
    m.HeartbeatReply(**LINE, round=70_000, is_stalled=True),
    m.Resigned(**LINE),
)

COMMAND_EXAMPLES: tuple[c.Command, ...] = (
    c.OpenSession("0011aabb", "web-1", "/", "/srv", "root", "sh", {"env": "prod"}, 60_000, 1),
    c.TouchSession("0011aabb"),
    c.UpdateSession("0011aabb", "/srv", {"env": "prod", "": "é"}),
    c.UpdateSession("0011aabb", None, None),
    c.CloseSession("0011aabb"),
    c.PushTasks((TASK, c.NewTask(b"[1, 2.5]"))),
    c.ClaimTasks("worker-1", "mail", "", 30_000, 2),
    c.ExtendTask("t-1", 2**33, 1000),
    c.AckTask("t-1", 7, b"null"),
    c.FailTask("t-1", 7, "no route", None),
    c.FailTask("t-1", 7, "no route", 500),
    c.ReleaseClaim("r-1"),
    c.CancelTask("t-1"),
    c.RetryTask("t-1"),
    c.SweepTasks("dead", "mail", "web-1", "17", dry_run=True),
    c.RemoveTasks(("t-1", "t-2")),
    c.AdvanceTime(),
    c.RecordEvent("elected", "node-1", 3, "it timed out", "", 1_790_000_000_000),
    c.SetRetention(3_600_000, 60_000),
    c.BeginRestore("r-1", 1_000, 3, 2**41, 1_001, 0),
    c.RestorePart("r-1", 0, b"\x90", b"\x90"),
    c.EndRestore("r-1", 1, 2**42),
    c.EndRestore("r-1", 1, 2**42, vpn="keep"),
    c.AcquireTenure(7),
    c.ReleaseTenure(7),
    c.Remember("wg0", "key=", "192.0.2.7:51820"),
    c.ApplicationCommand("counter", b"\x00\xff"),
    c.PledgeTenure(7, "0f" * 32),
    c.AddTunnelPeer(
        "wg0", "a", "k=", ("::7/128",), b"s", "[::1]:7", 25, 9, ("::/64",), ("::/127",)
    ),
    c.RemoveTunnelPeer("wg0", "a", "k=", ("::7/128",)),
    c.RestoreTunnelPeers("r-1", 1, (wire_records.PEER,)),
    c.SetStateLimit(64 << 20),
    c.ClaimOldestTasks("worker-1", "", "", 30_000, 2),
    c.AddTunnelPeerV3("wg0", "é", "k=", keepalive_seconds=25),
    c.RemoveTunnelPeerV3("wg0", "é", "k=", ("::7/128",)),
    c.RestoreTunnelPeersV3("r-1", 1, (wire_records.PEER,), (wire_records.DISABLED,)),
    c.SetKeyDisabled("k=", True),
    c.RecordSightings((wire_records.SIGHTING,)),
    c.PutStatement.of(wire_records.STATEMENT),
    c.ClaimTasksV4("worker-1", "mail", "", 30_000, 2, delivery="d-1"),
    c.ClaimOldestTasksV4("worker-1", "", "", 30_000, 2, delivery="d-1"),
    c.ReleaseDelivery("r-1", "d-1"),
    c.AddTunnelPeerV4(
        "wg0",
        "a",
        "k=",
        owner="Anna",
        group="staff",
        client=wire_records.CLIENT,
        unset=("expires",),
        default_lifetime_ms=9,
        reusable=("::7/128",),
    ),
    c.RemoveTunnelPeerV4("wg0", "a", "k=", ("::7/128",)),
    c.RestoreTunnelPeersV4("r-1", 1, (), (), (wire_records.PROFILE,), (wire_records.DEFAULTS,)),
    c.RotateTunnelKey("wg0", "n=", "k=", b"s", wire_records.PEER),
    c.SetTunnelDefaults("wg0", wire_records.CLIENT, 7, 8, ("mtu",)),
    c.AddGrant(wire_records.GRANT, 7, "1f"),
    c.RevokeGrants("a", "wg0", "1f"),
    c.AddPeerByGrant("1f", c.AddTunnelPeerV4("wg0", "a", "k="), 3),
    c.ChangePeerByGrant("1f", c.SetKeyDisabled("k=", True), ("::7/128",), True),
    c.RenewDevices("1f", ("k=",), 7, "staff"),
    c.RestoreTunnelPeersV4("r-1", 1, (), access=(wire_records.ACCESS,)),
    c.AllowAccess("wg0", "staff", ("10.1.0.0/16", "hub"), ("443/tcp",), "none"),
    c.RevokeAccess("wg0", "staff", ("hub",), ("443/tcp",)),
    c.EndAccess("wg0"),
    c.RecordFiles((wire_records.ISSUED_FILE,)),
    c.SetLogRetention(3_600_000),
    c.StoreSecret("acme/account", b"s"),
    c.Reseal("wg0", (c.NewSeal("k=", b"a", b"b"),)),
    c.ChangePerson(wire_records.IDENTITY, "Anna", "staff", 7, 2, ("group",), True, True, "1f"),
    c.VouchForPerson(wire_records.IDENTITY, "Anna", "staff", ("it",)),
    c.AssignDevice("wg0", "k=", wire_records.IDENTITY, "1f"),
    c.AddPasskey(wire_records.PASSKEY, c.AddGrant(wire_records.GRANT, 7, "1f")),
    c.UsePasskey(c.AddGrant(wire_records.GRANT, 7), 5, 8),
    c.RevokePasskeys("ada", "1f"),
    c.MarkUnchecked((wire_records.IDENTITY,), True),
    c.ClearUnchecked((wire_records.IDENTITY,)),
    c.StartLifetimes("wg0", ("k=",), 7),
    c.MovePerson(wire_records.IDENTITY, wire_records.Identity("https://new", "8"), "Anna"),
    c.RestoreRecords("r-1", 1, "person", b"\x90"),
    c.PushBeaconEvent((TASK,), "web-1"),
    c.PushClusterEvent((TASK,)),
    c.AckAction("t-1", 7, b"null"),
    c.RemoveMatchingTasks("done", "mail", "web-1", "17", dry_run=True),
    c.PushPeriod((TASK,), "report", 3_600_000, only_newest=True),
    c.AckWithLongResult("t-1", 7, b"null"),
    c.FailWithLongError("t-1", 7, "exit code 1", None),
    c.RestorePart("r-1", 0, b"\x90", b"\x90", (wire_records.PERIOD,)),
    c.SetLogRetentionV7(3_600_000),
    c.EraseConnections(wire_records.IDENTITY),
    c.RecordSightingsV7((wire_records.SIGHTING,)),
    c.ShortenLifetimes("wg0", ("k=",), 7),
    c.RecordLifetime(wire_records.LIFETIME),
    c.SetAccess("wg0", wire_records.POLICY, wire_records.POLICY.digest, "2e", "1f"),
    c.SetTunnelDns("wg0", wire_records.DNS),
    c.PutValue("a/b", "1042", 7, 3),
    c.DeleteValue("a/b", 7, 3),
    c.PutValueInSlot("a/b", "1042", 7, 3, "5e", 2),
    c.DeleteValueInSlot("a/b", 7, 3, "5e", 2),
    c.PushInSlot((TASK,), "5e", 2),
    c.AckWithEnding("7", 9, b"1", Ending.FAILED, "no JSON"),
    c.FailWithEnding("7", 9, "stopped", 0, Ending.UNKNOWN),
    c.SetKeyLifetime("mail", 60_000),
    c.PushByTask((TASK,), "7", 9),
    c.PushByTaskInSlot((TASK,), "5e", 2, "7", 9),
    c.AckWithSubstitute("t-1", 7, b'"{4}"', "no JSON"),
    c.SetRetention(86_400_000, 300_000, is_upper_bound=True),
    c.ClaimInSlot("w", "q", "h", 1000, 8, True, True, 3, "d", True, "5e", 2),
    c.Exchange(
        "q",
        (c.AckTask("1", 4, b"1"), c.FailTask("2", 5, "no", 7), c.ReturnTask("3", 6)),
        c.ClaimInSlot("w", "q", "", 1000, 8, delivery="d", slot="5e", counter=2),
    ),
    c.AssignDevice("wg0", "k=", None, "", True, False, True, "n=", b"s"),
    c.ChangePerson(wire_records.IDENTITY, "Anna", new_name="Anne", deletes=True),
    c.ChangeTogether(
        "5e",
        (c.AssignDevice("wg0", "k=", None, drops_owner=True), c.AddGrant(wire_records.GRANT, 7)),
        (c.RecordEvent("tunnel", "n1", 2, "moved", "", 7),),
        b"{}",
    ),
    c.SetAccess("wg0", wire_records.POLICY, "3d", "2e", "", "file", "7c", 1_800_000_000),
    c.RecordClaimMapping(wire_records.MAPPING),
    c.GiveDevice("wg0", "k=", wire_records.IDENTITY, "h", True, "n=", b"s"),
    c.AddDeviceOfPerson(
        c.AddTunnelPeerV4("wg0", "pc", "k=", group="g"), wire_records.IDENTITY, "A"
    ),
    c.ChangeWithHistory(
        (c.AddTunnelPeerV4("wg0", "laptop", "k=", group="staff"),),
        (c.RecordEvent("tunnel", "n1", 2, "changed", "", 7),),
    ),
    c.ClaimInOrder("w", "q", "h", 1000, 1, delivery="d", slot="5e", counter=2),
    c.PostponeTask("2", 5, "busy", 7),
    c.ClaimInOrder("w", "q", "h", 1000, 1, delivery="d", slot="5e", counter=2, detaches=True),
    c.DetachTask("2", 5, "run:boot", 7),
    c.CancelTask("2", abandons=True),
    c.RetryTask("1", in_place=True),
    c.SweepTasks("dead", in_place=True),
    c.BeginTrial(
        3, 1_790_000_000, b"d", b"s", ("web",), wire_records.FALLBACK, "why", True, ("web",)
    ),
    c.VouchForPerson(wire_records.IDENTITY, "Anna", "staff", keeps_names=True),
    c.MovePerson(wire_records.IDENTITY, wire_records.Identity("https://new", "8"), "Anna", True),
    c.NotePreparation(3, "web"),
    c.EndTrial(3, "exit code 1", "a secret differs", ("jobs",), True),
    c.BeginTrial(
        3,
        1_790_000_000,
        b"d",
        b"s",
        ("web",),
        changes=(ServiceChange("web", 1, (1, 2), True),),
        dependants=("proxy",),
        is_rollback=True,
    ),
    c.EndTrial(3, recovered=("web",)),
    c.NoteMigration(3, "web", only_begins=True),
    c.NoteMigration(3, "web"),
    c.BeginSchedule("backup", "30 4 * * * UTC", 1_790_000_000),
    c.PushRun("backup", "30 4 * * * UTC", 1_790_000_000, 1_790_051_400, 2, True, 60_000, 3),
    c.EndSchedule("backup"),
    c.TellTime(1_790_000_000_000, True),
)

CHANGE_EXAMPLES = tuple(Change(1_234_567, "r-1", command) for command in COMMAND_EXAMPLES)
BATCH_EXAMPLES = (*(Batch((change,)) for change in CHANGE_EXAMPLES), Batch(CHANGE_EXAMPLES[:2]))


def encode_batch(batch: Batch) -> bytes:
    return codec.batch_of([codec.encode_change(change) for change in batch.changes])


def render() -> dict[str, str]:
    """Return the text of each fixture file: a value on one line, and its bytes on the next."""
    encoded: dict[str, list[tuple[object, bytes]]] = {
        "messages.txt": [(value, MESSAGES.encode(value)) for value in MESSAGE_EXAMPLES],
        "batches.txt": [(value, encode_batch(value)) for value in BATCH_EXAMPLES],
        "entries.txt": [(ENTRIES, codec.encode_entries(ENTRIES))],
        "configurations.txt": [(TWO_MEMBERS, codec.encode_configuration(TWO_MEMBERS))],
        "records.txt": [(value, RECORDS.encode(value)) for value in wire_records.RECORDS],
    }
    return {
        name: "".join(f"{value!r}\n  {data.hex(' ')}\n" for value, data in pairs)
        for name, pairs in encoded.items()
    }


def recorded(name: str) -> list[bytes]:
    lines = (FIXTURES / name).read_text(encoding="utf-8").splitlines()
    return [bytes.fromhex(line) for line in lines if line.startswith("  ")]


@pytest.mark.parametrize(
    "name", ["messages.txt", "batches.txt", "entries.txt", "configurations.txt", "records.txt"]
)
def test_encodings_are_as_recorded(name: str) -> None:
    assert render()[name] == (FIXTURES / name).read_text(encoding="utf-8")


def test_recorded_bytes_still_decode() -> None:
    assert tuple(map(MESSAGES.decode, recorded("messages.txt"))) == MESSAGE_EXAMPLES
    assert tuple(map(decode_batch, recorded("batches.txt"))) == BATCH_EXAMPLES
    assert codec.decode_entries(recorded("entries.txt")[0]) == ENTRIES
    assert codec.decode_configuration(recorded("configurations.txt")[0]) == TWO_MEMBERS
    assert tuple(map(RECORDS.decode, recorded("records.txt"))) == wire_records.RECORDS
    assert tuple(RECORDS.decode_all(list(recorded("records.txt")))) == wire_records.RECORDS


def test_one_value_that_does_not_decode_fails_those_beside_it() -> None:
    sound = RECORDS.encode(wire_records.RECORDS[0])
    assert RECORDS.decode_all([]) == []
    for spoilt in (b"", b"\xff", sound[:-1], sound + b"\0"):
        with pytest.raises(Malformed, match=f"^{len(sound + spoilt)} bytes do not decode"):
            RECORDS.decode_all([sound, spoilt])


def test_every_class_has_an_example() -> None:
    assert {type(value) for value in MESSAGE_EXAMPLES} == set(get_args(m.Message))
    assert {type(value) for value in COMMAND_EXAMPLES} == set(c.COMMAND_KINDS)
    assert {type(value) for value in wire_records.RECORDS} == set(KINDS.values())
    assert {type(value) for value in wire_records.OUTCOMES} == set(get_args(Outcome))


def test_the_state_of_a_task_decodes_as_what_it_is() -> None:
    task = RECORDS.decode(RECORDS.encode(wire_records.task(1, TaskState.DEAD)))
    assert type(getattr(task, "state", None)) is TaskState
    with pytest.raises(Malformed):
        RECORDS.decode(RECORDS.encode(task).replace(b"\xa4dead", b"\xa4deaf"))


# Round trips.

int64 = st.integers(-(2**63), 2**64 - 1)
positive = st.integers(1, 2**63)
members = st.builds(
    Member,
    st.text(max_size=9),
    st.text(max_size=9),
    st.booleans(),
    st.booleans(),
    st.text(max_size=9),
    int64,
)
notes = st.builds(Note, st.text(), st.text(), st.text(), int64, int64)
configurations = st.builds(
    Configuration, st.lists(members, max_size=4, unique_by=lambda member: member.id), notes
)
voted = configurations.filter(lambda configuration: bool(configuration.voters))
entries = st.builds(Entry, positive, positive, st.none() | st.binary() | voted)
tasks = st.builds(c.NewTask, st.binary(), st.text(), st.text(), int64, int64, st.text(), int64)
some_commands = st.one_of(
    st.builds(c.PushTasks, st.lists(tasks, max_size=4).map(tuple)),
    st.builds(c.FailTask, st.text(), int64, st.text(), st.none() | int64),
    st.builds(
        c.UpdateSession,
        st.text(),
        st.none() | st.text(),
        st.none() | st.dictionaries(st.text(), st.text()),
    ),
)


@given(entries)
def test_an_entry_survives(entry: Entry) -> None:
    assert codec.decode_entries(codec.encode_entries([entry])) == (entry,)


some_changes = st.builds(Change, int64, st.text(), some_commands)


@given(st.lists(some_changes, max_size=3).map(tuple))
def test_a_batch_survives(changes: tuple[Change, ...]) -> None:
    batch = Batch(changes)
    assert decode_batch(encode_batch(batch)) == batch


@frozen
class Inner:
    weight: float
    note: str | None = None


@frozen(kw_only=True)
class Greeting:
    version: int
    parts: tuple[Inner, ...]
    labels: dict[str, str]
    secret: bytes
    final: bool = False


@frozen
class Goodbye:
    pass


GREETINGS: Codec[Greeting | Goodbye] = Codec({7: Greeting, 8: Goodbye})
GREETING = Greeting(
    version=3, parts=(Inner(1.5), Inner(-0.0, "n")), labels={"a": "b"}, secret=b"\x00", final=True
)


def test_other_packages_make_codecs_of_their_own() -> None:
    assert GREETINGS.decode(GREETINGS.encode(GREETING)) == GREETING
    assert GREETINGS.decode(GREETINGS.encode(Goodbye())) == Goodbye()
    assert GREETINGS.encode(Goodbye()) == bytes([8, 0x90])


def test_an_integer_in_a_float_field_is_sent_as_a_float() -> None:
    greeting = evolve(GREETING, parts=(Inner(2),))
    decoded = GREETINGS.decode(GREETINGS.encode(greeting))
    assert isinstance(decoded, Greeting)
    assert type(decoded.parts[0].weight) is float


# Refusals.

GOOD: list[Any] = [3, [[1.5, None]], {"a": "b"}, b"s", False]


def greeting_bytes(position: int, value: object) -> bytes:
    fields = list(GOOD)
    fields[position] = value
    packed: bytes = msgpack.packb(fields)
    return b"\x07" + packed


def test_the_valid_greeting_decodes() -> None:
    assert isinstance(GREETINGS.decode(greeting_bytes(0, 4)), Greeting)


@pytest.mark.parametrize(
    ("position", "value"),
    [
        (0, 3.7),
        (0, 3.0),
        (0, True),
        (0, "3"),
        (0, None),
        (1, [[1, None]]),
        (1, [[float("nan"), None]]),
        (1, [[float("inf"), None]]),
        (1, [[1.5, 3]]),
        (1, [[1.5, b"bytes"]]),
        (1, [[1.5, None, None]]),
        (1, [[]]),
        (1, {}),
        (1, "ab"),
        (1, None),
        (2, {"a": 1}),
        (2, {b"a": "b"}),
        (2, [["a", "b"]]),
        (3, "text"),
        (3, [115]),
        (4, "false"),
        (4, 0),
        (4, msgpack.Timestamp(1)),
        (4, msgpack.ExtType(5, b"")),
    ],
)
def test_nothing_is_converted(position: int, value: object) -> None:
    with pytest.raises(Malformed):
        GREETINGS.decode(greeting_bytes(position, value))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x00",
        b"\x07",
        b"\x09\x90",
        b"\x08\x91\x00",
        b"\x08\x90\x00",
        b"\x08\xc1",
        b"\x08\x80",
        b"\x08\xdd\xff\xff\xff\xff",
        b"\x08\xdf\xff\xff\xff\xff",
        b"\x08\xc6\xff\xff\xff\xff",
        b"\x07" + b"\x91" * 100_000,
        b"\x07" + b"\x81" * 100_000,
        b"\x07\x95\x03\x90\x81\xa1a\xa1\xff\xc4\x00\xc2",
    ],
    ids=lambda data: data[:8].hex(),
)
def test_garbage_is_malformed(data: bytes) -> None:
    with pytest.raises(Malformed) as caught:
        GREETINGS.decode(data)
    assert len(str(caught.value)) < codec.MAX_REASON_CHARACTERS + 100


def test_input_above_the_limit_is_not_parsed() -> None:
    with pytest.raises(Malformed, match="more than"):
        GREETINGS.decode(b"\x08\x90" + bytes(codec.MAX_ENCODED_BYTES))


def packed_entry(*fields: object) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return packed


@pytest.mark.parametrize(
    "data",
    [
        packed_entry(0, 1, None),
        packed_entry(1, 0, None),
        packed_entry(True, 1, None),
        packed_entry(1, 1.0, None),
        packed_entry(1, 1, "text"),
        packed_entry(1, 1, 5),
        packed_entry(1, 1, {}),
        packed_entry(1, 1),
        packed_entry(1, 1, [[["a", "b:1", True], ["a", "c:1", True]]]),
        packed_entry(1, 1, None) + b"\x00",
        msgpack.packb("abc"),
    ],
    ids=lambda data: data.hex(),
)
def test_an_invalid_entry_is_malformed(data: bytes) -> None:
    with pytest.raises(Malformed):
        codec.decode_entries(b"\x91" + data)


def test_entries_with_a_gap_are_malformed() -> None:
    append = MESSAGE_EXAMPLES[4]
    assert isinstance(append, m.AppendEntries)
    gap = evolve(append, entries=(Entry(8, 3), Entry(10, 3)))
    with pytest.raises(Malformed, match="consecutive"):
        MESSAGES.decode(MESSAGES.encode(gap))


NOTE = ["", "", "", 0, 0, ""]


def append(*entries: object) -> bytes:
    """Return an AppendEntries from an encoder without limits."""
    fields = ["node-1", "node-2", 3, 0, 0, entries, 0, 1]
    packed: bytes = msgpack.packb(fields)
    return b"\x05" + packed


@pytest.mark.parametrize(
    "message",
    [
        append(*([i, 1, None] for i in range(1, 900_000))),
        append(*([i, 1, b"x" * 300] for i in range(1, MAX_APPEND_ENTRIES + 2))),
        append([1, 1, [[[str(i), "", True] for i in range(500_000)]]]),
        append([1, 1, [[["a", "", True]], [""] * 5, [["", 1, 1]] * 500_000]]),
        append([1, 1, [[["a", "", True]], NOTE, [["", 1, 1]] * (MAX_REVOCATIONS + 1)]]),
        append(*([i, 1, [[["a", "", True]], NOTE, [["", 1, 1]] * 10]] for i in range(1, 1000))),
        append([1, 1, bytes(MAX_APPEND_BYTES)], [2, 1, [[]] * 1_000_000]),
        b"\x05\xdd\x00\x40\x00\x00" + b"\x90" * 2**22,
        b"\x01\xdd\x00\x40\x00\x00" + b"\x90" * 2**22,
        b"\x07" + b"\x91" * 2**22,
    ],
    ids=[
        "entries",
        "one_too_many",
        "members",
        "locks",
        "a lock too many",
        "many locks",
        "beside_a_command",
        "nothing",
        "vote",
        "deep",
    ],
)
def test_a_message_that_no_node_sends_is_refused_before_it_is_decoded(message: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(Malformed):
            codec.decode_message(message)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MAX_APPEND_BYTES  # The long ones have half a million objects or more.


def test_the_largest_messages_of_a_leader_decode() -> None:
    """Their size is the most that `Log.in_memory` returns."""
    keys = tuple(f"{i:064x}" for i in range(MAX_KEYS))
    members = tuple(Member(f"node-{i}", f"10.99.0.{i}:9700", True, keys=keys) for i in range(7))
    locks = tuple(RevokedKey(f"{i:064x}", 2**53, 2**63 - 1) for i in range(MAX_REVOCATIONS))
    names = tuple(RevokedName(f"{i:064}", 2**40, 2**53, 2**63 - 1) for i in range(MAX_REVOCATIONS))
    configuration = Configuration(members, revoked_keys=locks, revoked_names=names)
    cases: tuple[list[Payload], ...] = (
        [bytes(MAX_APPEND_BYTES // MAX_APPEND_ENTRIES - 64)] * MAX_APPEND_ENTRIES,
        [evolve(configuration, revoked_keys=locks[:100], revoked_names=())] * MAX_APPEND_ENTRIES,
        [configuration] * 2,
        [bytes(3 * MAX_APPEND_BYTES), configuration],
    )
    for payloads in cases:
        log = Log()
        log.append([Entry(i, 1, payload) for i, payload in enumerate(payloads, 1)])
        first = log.in_memory(1, len(payloads), MAX_APPEND_BYTES, MAX_APPEND_ENTRIES)
        message = m.AppendEntries(
            **LINE, prev_log_index=0, prev_log_term=0, entries=first, commit_index=0, round=1
        )
        assert codec.decode_message(MESSAGES.encode(message)) == message


def test_an_unknown_command_is_malformed() -> None:
    for command in ([99], [True, "id"], [2], [12, "more"], "ab"):
        with pytest.raises(Malformed):
            decode_batch(b"\x01" + msgpack.packb([[[1, "", command]]]))


def test_bytes_from_before_a_field_was_added_decode() -> None:
    request = MESSAGE_EXAMPLES[2]
    assert isinstance(request, m.RequestVote)
    with_all_fields = MESSAGES.encode(request)
    older = b"\x03" + msgpack.packb(msgpack.unpackb(with_all_fields[1:])[:-1])
    assert MESSAGES.decode(older) == evolve(request, transfer=False)


@pytest.mark.parametrize("text", ["\ud800", "a\udfff"])
def test_a_lone_surrogate_cannot_be_encoded(text: str) -> None:
    with pytest.raises(UnicodeEncodeError):
        codec.encode_change(Change(1, text, c.AdvanceTime()))


# Any bytes decode to a value or are malformed.


@given(st.binary(max_size=200))
def test_random_bytes(data: bytes) -> None:
    for decode in (MESSAGES.decode, decode_batch, GREETINGS.decode):
        try:
            decode(data)
        except Malformed:
            continue


def corrupted(data: bytes, random: Random) -> bytes:
    at = random.randrange(len(data))
    match random.randrange(4):
        case 0:
            return data[:at] + bytes([random.randrange(256)]) + data[at + 1 :]
        case 1:
            return data[:at]
        case 2:
            return data[:at] + random.randbytes(random.randrange(1, 6)) + data[at:]
        case _:
            return data[:at] + data[random.randrange(len(data)) :]


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 2**32))
def test_corrupted_encodings(seed: int) -> None:
    random = Random(seed)
    for message in MESSAGE_EXAMPLES:
        try:
            decoded = MESSAGES.decode(corrupted(MESSAGES.encode(message), random))
        except Malformed:
            continue
        assert MESSAGES.decode(MESSAGES.encode(decoded)) == decoded
    for batch in BATCH_EXAMPLES:
        try:
            decoded_batch = decode_batch(corrupted(encode_batch(batch), random))
        except Malformed:
            continue
        # The corruption may have made the type byte that of the first release's batches.
        type_byte = codec.BATCH_BYTE if type(decoded_batch) is Batch else codec.FORMAT3_BATCH_BYTE
        assert decode_batch(type_byte + encode_batch(decoded_batch)[1:]) == decoded_batch


if __name__ == "__main__":
    for file_name, text in render().items():
        (FIXTURES / file_name).write_text(text, encoding="utf-8")
