"""Commands that are refused before they are proposed."""

import pytest
from msgspec.structs import replace

from nefia.api.task_facts import Ending
from nefia.base.errors import InvalidArgument, NefiaError, OtherMachine, TooLarge
from nefia.state import commands, limits
from nefia.state.commands import (
    AckTask,
    AdvanceTime,
    CancelTask,
    Change,
    ClaimTasks,
    CloseSession,
    Command,
    ExtendTask,
    FailTask,
    NewTask,
    PushTasks,
    RetryTask,
    SetRetention,
    TouchSession,
    UpdateSession,
    validate,
)
from nefia.state.deduplication import fingerprint
from nefia.state.machine import Machine
from nefia.state.records import Identity
from tests.state.state_driver import NEW_SESSION
from tests.state.wire_records import GRANT, LIFETIME, MAPPING, PASSKEY, POLICY

CLAIM = ClaimTasks("worker", "default", "", 30_000, 1)
TASK = NewTask(b"1")
ID = NEW_SESSION.id

GOOD: list[Command] = [
    commands.PutValue("a/b", ""),
    commands.DeleteValue("a/b", 7, 3),
    commands.PutValueInSlot("a/b", "", slot="5e", counter=1),
    commands.DeleteValueInSlot("a/b", 7, 3, "5e", 2),
    commands.AckWithSubstitute("1", 1, b"null", "no JSON"),
    commands.PushInSlot((commands.NewTask(b"1"),), "5e", 1),
    commands.AckWithEnding("7", 9, b"1", Ending.FAILED),
    commands.FailWithEnding("7", 9, "stopped", 0, Ending.UNKNOWN),
    commands.SetKeyLifetime("mail", 60_000),
    commands.PushByTask((commands.NewTask(b"1"),), "7", 9),
    commands.PushByTaskInSlot((commands.NewTask(b"1"),), "5e", 1, "7", 9),
    commands.ClaimInSlot("w", "", "", 1000, 8, delivery="d", slot="5e", counter=1),
    commands.ClaimInOrder("w", "q", "", 1000, 8, delivery="d", slot="5e", counter=1),
    commands.PostponeTask("1", 1, "busy", 1000),
    commands.DetachTask("1", 1, "run:boot", 1000),
    commands.Exchange("q", (commands.AckTask("1", 1, b"1"), commands.ReturnTask("2", 2)), None),
    commands.RecordEvent("elected", "node-1", 1, "by 2 of 3", "", 0),
    commands.BeginRestore("restore", 0, 0, 0, 0, 0),
    commands.RestorePart("restore", 0, b"\x90", b"\x90"),
    commands.EndRestore("restore", 0, 1),
    commands.SetStateLimit(limits.MIN_STATE_LIMIT_BYTES),
    commands.PutStatement("ca", 1, 0, b"", b""),
    commands.BeginTrial(1, 0, b"", b"", ("web",)),
    commands.NotePreparation(1, "web"),
    commands.EndTrial(1),
    commands.NoteMigration(1, "web"),
    commands.BeginSchedule("backup", "30 4 * * * UTC", 1),
    commands.PushRun("backup", "30 4 * * * UTC", 1, 60, 0, True, 60_000, 3),
    commands.EndSchedule("backup"),
    commands.TellTime(1),
    commands.PushBeaconEvent((commands.NewTask(b"1", key="k"),), "\N{GRINNING FACE}" * 255),
    commands.PushClusterEvent((commands.NewTask(b"1", key="k"),)),
    commands.AckAction("1", 1, b"null"),
    commands.RemoveMatchingTasks("done"),
    commands.PushPeriod((commands.NewTask(b"1", key="k@1"),), "k", limits.MAX_PERIOD_MS, True),
    commands.SetLogRetentionV7(0),
    commands.RecordSightingsV7(()),
    commands.EraseConnections(Identity.local("Anna")),
    commands.AckWithLongResult("1", 1, b"null"),
    commands.FailWithLongError("1", 1, "e", None),
    commands.AcquireTenure(1),
    commands.PledgeTenure(1, "f" * 64),
    commands.ReleaseTenure(1),
    commands.Remember("wg0", "key=", ""),
    commands.ApplicationCommand("counter", b"x" * limits.MAX_APPLICATION_BYTES),
    commands.ApplicationCommand("n" * limits.MAX_MACHINE_NAME_BYTES, b""),
    NEW_SESSION,
    replace(NEW_SESSION, root="", cwd="", user="", shell="", labels={"a b": "multi\nline"}),
    TouchSession(ID[:8]),
    UpdateSession(ID, None, None),
    UpdateSession(ID, "/tmp", {}),
    CloseSession(ID),
    PushTasks((TASK,) * limits.MAX_PUSH_TASKS),
    PushTasks((NewTask(b"1" * limits.MAX_PAYLOAD_BYTES, "q", "h", -1_000_000, 0, "k\u00e9y", 1),)),
    CLAIM,
    replace(CLAIM, queue="", lease_ms=limits.MIN_LEASE_MS, limit=limits.MAX_CLAIM_TASKS),
    ExtendTask("1", 1, limits.MAX_LEASE_MS),
    AckTask("18446744073709551615", 1, b"null"),
    FailTask("1", 1, "", None),
    FailTask("1", 1, "a\nb", 0),
    commands.ReleaseClaim("r"),
    commands.ReleaseDelivery("r", "d"),
    commands.ClaimTasksV4("w", "", "", 1000, 1, delivery="d"),
    commands.ClaimOldestTasksV4("w", "", "", 1000, 1, delivery="d"),
    CancelTask("1"),
    commands.SweepTasks("dead", "mail", "web-1", "17"),
    commands.RemoveTasks(("1", "2")),
    commands.AddTunnelPeer("wg0", "laptop", "A" * 43 + "="),
    commands.RemoveTunnelPeer("wg0", "laptop", "A" * 43 + "="),
    commands.RestoreTunnelPeers("restore", 0, ()),
    commands.AddTunnelPeerV3("wg0", "J\u00fcrgen", "A" * 43 + "=", keepalive_seconds=25),
    commands.RemoveTunnelPeerV3("wg0", "J\u00fcrgen", "A" * 43 + "="),
    commands.RestoreTunnelPeersV3("restore", 0, (), ()),
    commands.SetKeyDisabled("A" * 43 + "=", True),
    commands.RecordFiles(()),
    commands.RecordSightings(()),
    commands.AddTunnelPeerV4("wg0", "laptop", "A" * 43 + "=", owner="Anna K", unset=("expires",)),
    commands.RemoveTunnelPeerV4("wg0", "laptop", "A" * 43 + "="),
    commands.AddPasskey(PASSKEY, commands.AddGrant(GRANT, 1)),
    commands.UsePasskey(commands.AddGrant(GRANT, 1), 1, 1),
    commands.RevokePasskeys("ada"),
    commands.RestoreRecords("restore", 0, "person", b"\x90"),
    commands.RestoreTunnelPeersV4("restore", 0, ()),
    commands.RotateTunnelKey("wg0", "E" * 43 + "=", "A" * 43 + "="),
    commands.AllowAccess("wg0", "staff", ("::/0", "group:servers"), ("1-65535/udp",), "any"),
    commands.RevokeAccess("wg0", "staff"),
    commands.EndAccess("wg0"),
    commands.SetTunnelDefaults("wg0", lifetime_ms=limits.MAX_LIFETIME_MS),
    commands.AddGrant(GRANT, 1),
    commands.RevokeGrants(""),
    commands.AddPeerByGrant(GRANT.hash, commands.AddTunnelPeerV4("wg0", "a", "A" * 43 + "=")),
    commands.ChangePeerByGrant(GRANT.hash, commands.SetKeyDisabled("A" * 43 + "=", True), (), True),
    commands.SetLogRetention(3_600_000),
    commands.StoreSecret("a", b""),
    commands.Reseal("", (commands.NewSeal("a", b"1", b"2"),)),
    commands.MarkUnchecked((GRANT.holder,)),
    commands.ClearUnchecked((GRANT.holder,)),
    commands.StartLifetimes("wg0", ("A" * 43 + "=",), 1),
    commands.ShortenLifetimes("wg0", ("A" * 43 + "=",), 1),
    commands.SetTunnelDns("wg0", None),
    commands.SetAccess("wg0", POLICY, POLICY.digest),
    commands.RecordLifetime(LIFETIME),
    commands.RecordClaimMapping(MAPPING),
    commands.MovePerson(Identity("https://a", "1"), Identity("https://b", "1"), "Anna"),
    commands.ChangePerson(GRANT.holder, "Anna"),
    commands.ChangeTogether("5e", (commands.ChangePerson(GRANT.holder, "Anna"),)),
    commands.VouchForPerson(GRANT.holder, "Anna", None),
    commands.ChangeWithHistory((commands.VouchForPerson(GRANT.holder, "Anna", None),) * 2, ()),
    commands.AssignDevice("wg0", "A" * 43 + "=", None),
    commands.GiveDevice("wg0", "A" * 43 + "=", GRANT.holder),
    commands.AddDeviceOfPerson(
        commands.AddTunnelPeerV4("wg0", "pc", "A" * 43 + "="), GRANT.holder, "Anna"
    ),
    commands.RenewDevices(GRANT.hash, (), 1, ""),
    commands.ClaimOldestTasks("worker", "", "", limits.MIN_LEASE_MS, 1),
    RetryTask("1"),
    AdvanceTime(),
    SetRetention(60_000, 60_000),
]

BAD: list[tuple[type[NefiaError], Command]] = [
    (InvalidArgument, commands.ApplicationCommand("", b"")),
    (TooLarge, commands.ApplicationCommand("n" * (limits.MAX_MACHINE_NAME_BYTES + 1), b"")),
    (TooLarge, commands.ApplicationCommand("counter", b"x" * (limits.MAX_APPLICATION_BYTES + 1))),
    (InvalidArgument, replace(NEW_SESSION, host="")),
    (InvalidArgument, replace(NEW_SESSION, host="a\nb")),
    (InvalidArgument, replace(NEW_SESSION, user="\ud800")),
    (InvalidArgument, replace(NEW_SESSION, cwd="\ud800")),
    (InvalidArgument, replace(NEW_SESSION, shell="/bin/sh\0")),
    (InvalidArgument, replace(NEW_SESSION, ttl_ms=0)),
    (InvalidArgument, replace(NEW_SESSION, idle_timeout_ms=2**62)),
    (InvalidArgument, replace(NEW_SESSION, labels={"": "x"})),
    (TooLarge, replace(NEW_SESSION, host="h" * 256)),
    (TooLarge, replace(NEW_SESSION, root="/" * 4097)),
    (TooLarge, replace(NEW_SESSION, labels={str(n): "" for n in range(65)})),
    (TooLarge, replace(NEW_SESSION, labels={"n" * 129: ""})),
    (TooLarge, replace(NEW_SESSION, labels={"n": "\u00e9" * 513})),
    (InvalidArgument, TouchSession(ID[:7])),
    (InvalidArgument, TouchSession(ID.upper())),
    (InvalidArgument, UpdateSession("x" * 8, None, None)),
    (InvalidArgument, UpdateSession(ID, "\0", None)),
    (InvalidArgument, UpdateSession(ID, None, {"a\tb": ""})),
    (InvalidArgument, CloseSession("")),
    (InvalidArgument, PushTasks(())),
    (TooLarge, PushTasks((TASK,) * (limits.MAX_PUSH_TASKS + 1))),
    (TooLarge, PushTasks((replace(TASK, payload=b"x" * 250_000),) * 5)),
    (TooLarge, PushTasks((replace(TASK, payload=b"x" * (limits.MAX_PAYLOAD_BYTES + 1)),))),
    (TooLarge, PushTasks((replace(TASK, key="k" * 257),))),
    (TooLarge, PushTasks((replace(TASK, queue="q" * 129),))),
    (InvalidArgument, PushTasks((TASK, replace(TASK, payload=b"")))),
    (InvalidArgument, PushTasks((replace(TASK, queue=""),))),
    (InvalidArgument, PushTasks((replace(TASK, priority=1_000_001),))),
    (InvalidArgument, PushTasks((replace(TASK, delay_ms=-1),))),
    (InvalidArgument, PushTasks((replace(TASK, delay_ms=limits.MAX_DELAY_MS + 1),))),
    (InvalidArgument, PushTasks((replace(TASK, max_attempts=0),))),
    (InvalidArgument, replace(CLAIM, worker="")),
    (InvalidArgument, replace(CLAIM, lease_ms=999)),
    (InvalidArgument, replace(CLAIM, lease_ms=limits.MAX_LEASE_MS + 1)),
    (InvalidArgument, replace(CLAIM, limit=0)),
    (InvalidArgument, replace(CLAIM, limit=limits.MAX_CLAIM_TASKS + 1)),
    (InvalidArgument, ExtendTask("1", 0, 1000)),
    (InvalidArgument, ExtendTask("1", 2**63, 1000)),
    (InvalidArgument, ExtendTask("1", 1, 0)),
    (InvalidArgument, AckTask("x", 1, b"1")),
    (InvalidArgument, AckTask("1", 1, b"")),
    (TooLarge, AckTask("1", 1, b"x" * (limits.MAX_RESULT_BYTES + 1))),
    (TooLarge, FailTask("1", 1, "x" * (limits.MAX_ERROR_BYTES + 1), None)),
    (InvalidArgument, FailTask("1", 1, "\udfff", None)),
    (InvalidArgument, FailTask("1", 1, "", -1)),
    (InvalidArgument, commands.ReleaseClaim("")),
    (InvalidArgument, commands.ReleaseDelivery("r", "")),
    (InvalidArgument, commands.ClaimTasksV4("w", "", "", 1000, 1)),
    (InvalidArgument, CancelTask("01")),
    (InvalidArgument, commands.SweepTasks("dead", cursor="x")),
    (InvalidArgument, commands.RemoveTasks(("1", "x"))),
    (TooLarge, commands.RemoveTasks(("1",) * (limits.MAX_PUSH_TASKS + 1))),
    (InvalidArgument, RetryTask("")),
    (InvalidArgument, SetRetention(59_999, 60_000)),
    (InvalidArgument, SetRetention(60_000, 59_999)),
]


@pytest.mark.parametrize("command", GOOD, ids=lambda command: type(command).__name__)
def test_a_valid_command_passes(command: Command) -> None:
    validate(command, "a request")


@pytest.mark.parametrize(("error", "command"), BAD)
def test_an_invalid_command_is_refused(error: type[NefiaError], command: Command) -> None:
    with pytest.raises(error) as caught:
        validate(command)
    assert caught.value.message.endswith(".")
    assert len(caught.value.message) < 200


@pytest.mark.parametrize(("error", "request_id"), [(TooLarge, "r" * 129), (InvalidArgument, "\n")])
def test_request_ids_are_checked(error: type[NefiaError], request_id: str) -> None:
    with pytest.raises(error):
        validate(AdvanceTime(), request_id)


@pytest.mark.parametrize("kind", commands.COMMAND_KINDS)
def test_the_machine_performs_every_kind_of_command(kind: type[Command]) -> None:
    command = next(each for each in GOOD if type(each) is kind)
    machine = Machine()
    if kind is commands.ApplicationCommand:
        with pytest.raises(OtherMachine):
            machine.apply(1, [Change(0, "a request", command)])
    else:
        assert len(machine.apply(1, [Change(0, "a request", command)])) == 1


def test_no_two_kinds_of_command_have_the_same_fingerprint() -> None:
    each_once = {command.action: command for command in GOOD}.values()
    assert len({fingerprint(command) for command in each_once}) == len(each_once)
