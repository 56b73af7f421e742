"""The state machine as a whole: time, digest, snapshots, and that `apply` accepts any command."""

from collections.abc import Callable

import pytest
from attrs import evolve
from msgspec.structs import replace

from nefia.api.task_facts import Ending
from nefia.base.errors import DataDamaged, LeaseLost, NotFound
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.state import commands, tables
from nefia.state.commands import (
    AckTask,
    AdvanceTime,
    CancelTask,
    Change,
    ClaimTasks,
    Command,
    ExtendTask,
    FailTask,
    NewTask,
    PushTasks,
    UpdateSession,
)
from nefia.state.machine import CommandFailed, Machine
from nefia.state.queue import expiry
from nefia.state.queue.index import TaskIndex
from nefia.state.records import (
    KINDS,
    Counters,
    DisabledKey,
    Identity,
    IssuedFile,
    PeerSighting,
    Refusal,
    SpentKey,
    SpentKeyBlock,
    SuccessBlock,
    TimeOutcome,
    TunnelRecord,
)
from tests.hash_seeds import printed_under_hash_seeds
from tests.state.busy import busy
from tests.state.dying import at_level, run
from tests.state.state_driver import DAY_MS, HOUR_MS, NEW_SESSION, Driver
from tests.state.wire_records import GRANT, LIFETIME, MAPPING, PASSKEY, POLICY, RECORDS
from tests.state.words import Words

pytestmark = pytest.mark.slow

# Time.


def test_time_never_goes_back() -> None:
    driver = Driver()
    driver.do(AdvanceTime())
    driver.wait(-500)
    task = driver.push()
    assert driver.machine.time_ms == task.created_ms == driver.now_ms + 500


def test_entries_without_a_command_count_and_change_nothing_else() -> None:
    driver = busy()
    before = list(driver.machine.snapshot_records())[1:]
    index = driver.machine.applied_index
    driver.machine.skip(index + 1)
    assert driver.machine.applied_index == index + 1
    assert list(driver.machine.snapshot_records())[1:] == before


def test_the_next_expiry_is_the_earliest_of_all_kinds() -> None:
    driver = Driver()
    assert driver.machine.next_expiry_ms() is None
    assert driver.do(AdvanceTime()) == TimeOutcome()
    start_ms = driver.now_ms
    driver.push()
    assert driver.machine.next_expiry_ms() is None
    driver.do(CancelTask("1"))
    assert driver.machine.next_expiry_ms() == start_ms + DAY_MS
    driver.do(AdvanceTime(), "r")
    assert driver.machine.next_expiry_ms() == start_ms + HOUR_MS
    driver.open()
    assert driver.machine.next_expiry_ms() == start_ms + HOUR_MS // 2
    driver.push()
    driver.claim()
    assert driver.machine.next_expiry_ms() == start_ms + 30_000
    driver.push(delay_ms=10)
    assert driver.machine.next_expiry_ms() == start_ms + 10


def test_in_the_end_everything_that_can_expire_has_expired() -> None:
    driver = busy()
    while (expiry_ms := driver.machine.next_expiry_ms()) is not None:
        driver.now_ms = max(driver.now_ms, expiry_ms)
        driver.do(AdvanceTime())
    pending = [stats.pending for stats in driver.machine.queue_stats().values()]
    assert sum(pending) == 20 - 5
    assert len(list(driver.machine.snapshot_records())) == 1 + 15 + 1 + 2 + 2 + 1


# Snapshots and digest.


def test_a_restored_machine_is_the_same() -> None:
    driver = busy()
    restored = driver.restored()
    assert restored.digest() == driver.machine.digest()
    assert list(restored.snapshot_records()) == list(driver.machine.snapshot_records())
    assert restored.next_expiry_ms() == driver.machine.next_expiry_ms()
    assert restored.queue_stats() == driver.machine.queue_stats()


def test_the_records_of_a_snapshot_do_not_change_while_they_are_written() -> None:
    driver = busy()
    expected = list(driver.machine.snapshot_records())
    records = driver.machine.snapshot_records()
    first = next(records)
    driver.wait(2 * DAY_MS)
    driver.push()
    driver.open(id="e" * 16)
    assert [first, *records] == expected


def test_kinds_name_the_classes_of_records() -> None:
    driver = at_level(NEWEST_LEVEL, busy())
    driver.machine._queue.load(SpentKey(DAY_MS, "5e", "mail", 1, b""))
    driver.machine._queue.load(SpentKeyBlock("mail", b"", b"\1" * 38))
    driver.do(commands.SetKeyLifetime("mail", 60_000))
    run(driver, None, queue="invoices")
    driver.do(commands.RemoveTasks((run(driver, b"null", queue="invoices").id,)))
    driver.machine._queue.successes.store(SuccessBlock(DAY_MS, 0, b""))
    driver.do(commands.SetStateLimit(1 << 30))
    driver.do(commands.PutStatement("ca", 1, 0, b"", b""))
    driver.do(commands.BeginTrial(1, 0, b"", b""))
    driver.do(commands.BeginSchedule("backup", "30 4 * * * UTC", 1))
    driver.do(commands.TellTime(1))
    driver.do(commands.SetKeyDisabled("A" * 43 + "=", True))
    driver.do(commands.AddTunnelPeerV4("wg0", "laptop", "A" * 43 + "=", owner="Anna"))
    driver.do(commands.SetTunnelDefaults("wg0", lifetime_ms=1))
    driver.do(commands.AddGrant(GRANT, 60_000))
    driver.do(commands.AllowAccess("wg0", "staff", ("hub",)))
    driver.do(commands.StoreSecret("a", b"s"))
    driver.do(commands.RecordSightings((PeerSighting("wg0", "A" * 43 + "=", "192.0.2.7:1", 1),)))
    driver.do(commands.PushPeriod((NewTask(b"1", key="k"),), "k", 1))
    driver.do(commands.PutValueInSlot("cursor", "1", slot="5e", counter=1), "in a slot")
    driver.push(queue="fleet", host="web-1", delay_ms=1)
    driver.wait(1)
    in_slot = {"delivery": "d", "slot": "6f", "counter": 1}
    driver.do(commands.ClaimInOrder("w", "fleet", "", 1000, 1, **in_slot, detaches=True))
    for record in RECORDS:
        if isinstance(record, TunnelRecord) and record.stored.level >= 5:
            driver.machine.tunnels.of(type(record)).store(record)
    records = list(driver.machine.snapshot_records())
    assert {kind for kind, _ in records} == set(KINDS)
    assert all(type(record) is KINDS[kind] for kind, record in records)


def test_a_snapshot_without_counters_is_corrupt() -> None:
    records = [pair for pair in busy().machine.snapshot_records() if pair[0] != "counters"]
    with pytest.raises(DataDamaged):
        Machine.from_records(records)


def test_the_digest_depends_on_the_state_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """It depends neither on when it was requested, nor on records that came and went in between."""
    digests = set()
    for max_unhashed_records, asked_often in ((1000, False), (1000, True), (0, False)):
        monkeypatch.setattr(tables, "MAX_UNHASHED_RECORDS", max_unhashed_records)
        driver = Driver()
        for number in range(30):
            driver.push(b"%d" % number, max_attempts=1)
            driver.claims(lease_ms=5)
            driver.wait(number)
            if asked_often:
                driver.machine.digest()
        digests |= {driver.machine.digest(), driver.restored().digest()}
    assert len(digests) == 1
    assert len(digests.pop()) == 64


@pytest.mark.parametrize(
    "change",
    [
        PushTasks((NewTask(b"1"),)),
        ClaimTasks("worker", "", "", 1000, 1),
        UpdateSession(f"{0:016x}", "/elsewhere", None),
        AdvanceTime(),
    ],
)
def test_the_digest_differs_when_anything_differs(change: Command) -> None:
    driver, other = busy(), busy()
    assert driver.machine.digest() == other.machine.digest()
    driver.do(change)
    other.machine.skip(other.machine.applied_index + 1)
    other.now_ms += 1
    driver.do(AdvanceTime())
    other.do(AdvanceTime())
    assert driver.machine.digest() != other.machine.digest()


def test_a_table_forgets_records_that_came_and_went_unseen() -> None:
    table: tables.Table[int, Counters] = tables.Table()
    empty = table.digest()
    record = Counters(1, 2, 3, 4, 5, 6)
    for key in range(3 * tables.MAX_UNHASHED_RECORDS):
        table.put(key, record)
        table.remove(key)
    assert table.digest() == empty
    table.put(0, record)
    with_record = table.digest()
    table.put(0, evolve(record, time_ms=0))
    assert table.digest() not in (empty, with_record)
    table.put(0, record)
    assert table.digest() == with_record
    table.remove(0)
    assert table.digest() == empty == 0


SCRIPT = """
from tests.state.busy import busy
driver = busy()
driver.wait(30_000)
driver.claims(limit=3)
print(driver.machine.digest(), list(driver.machine.snapshot_records()))
print(driver.machine.queue_stats(), driver.machine.list_sessions(), driver.machine.list_tasks())
"""


def test_the_hash_seed_makes_no_difference() -> None:
    outputs = printed_under_hash_seeds(SCRIPT, (0, 1, 2))
    assert len(outputs) == 1
    assert len(outputs.pop()) > 1000


# Arbitrary commands.

HUGE = 2**70
NO_TEXT = "\ud800\0"
STRANGE: list[Command] = [
    replace(NEW_SESSION, id="", host="", labels={NO_TEXT: NO_TEXT}),
    replace(NEW_SESSION, id=NO_TEXT, ttl_ms=HUGE, idle_timeout_ms=-HUGE),
    replace(NEW_SESSION, ttl_ms=HUGE, idle_timeout_ms=HUGE),
    commands.TouchSession(""),
    commands.TouchSession(NO_TEXT),
    UpdateSession(NEW_SESSION.id, NO_TEXT, {NO_TEXT: ""}),
    commands.CloseSession("*"),
    PushTasks(()),
    PushTasks((NewTask(b"", queue="", host=NO_TEXT, priority=HUGE, delay_ms=-HUGE, key=NO_TEXT),)),
    PushTasks((NewTask(b"\xff", queue=NO_TEXT, delay_ms=HUGE, max_attempts=-1),)),
    PushTasks((NewTask(b"1"),)),
    ClaimTasks("", "", "", -HUGE, 1),
    ClaimTasks(NO_TEXT, "", "", HUGE, HUGE),
    ClaimTasks("", NO_TEXT, NO_TEXT, 0, -1),
    ExtendTask("1", HUGE, HUGE),
    ExtendTask("3", 2, HUGE),
    AckTask("-1", 0, b""),
    FailTask("2", 2, NO_TEXT, HUGE),
    FailTask("3", 3, NO_TEXT, -HUGE),
    commands.ReleaseClaim(f"{NO_TEXT}0.11"),
    commands.ClaimTasksV4(NO_TEXT, "", "", 1000, 1, delivery=NO_TEXT),
    commands.ClaimOldestTasksV4(NO_TEXT, "", "", 1000, 1, delivery=""),
    commands.ReleaseDelivery(f"{NO_TEXT}0.12", NO_TEXT),
    CancelTask("1" * 5000),
    commands.SweepTasks("dead", cursor="1" * 5000),
    commands.RemoveTasks(("1" * 5000, "", "-1", "1", "1")),
    commands.RemoveMatchingTasks("leased", cursor="1" * 5000),
    commands.PushBeaconEvent((NewTask(b"", key=NO_TEXT),), NO_TEXT),
    commands.PushClusterEvent((NewTask(b"", key=NO_TEXT),)),
    commands.AckAction("-1", 0, b""),
    commands.PushPeriod((NewTask(b"", key=NO_TEXT),), NO_TEXT, -HUGE, only_newest=True),
    commands.SetLogRetentionV7(-HUGE),
    commands.RecordSightingsV7((PeerSighting(NO_TEXT, NO_TEXT, NO_TEXT, HUGE),)),
    commands.EraseConnections(Identity(NO_TEXT, NO_TEXT)),
    commands.AckWithLongResult("-1", 0, b""),
    commands.FailWithLongError("3", 3, NO_TEXT, -HUGE),
    commands.RetryTask("\u0663"),
    AdvanceTime(),
    commands.RecordEvent(NO_TEXT, NO_TEXT, HUGE, NO_TEXT, NO_TEXT, -HUGE),
    commands.SetRetention(-HUGE, 0),
    commands.SetRetention(HUGE, HUGE),
    commands.SetStateLimit(HUGE),
    commands.PutStatement(NO_TEXT, HUGE, -HUGE, b"", b""),
    commands.BeginTrial(HUGE, -HUGE, b"", b"", (NO_TEXT,), None, NO_TEXT),
    commands.NotePreparation(HUGE, NO_TEXT),
    commands.EndTrial(HUGE, NO_TEXT),
    commands.NoteMigration(HUGE, NO_TEXT),
    commands.BeginSchedule(NO_TEXT, NO_TEXT, HUGE),
    commands.PushRun(NO_TEXT, NO_TEXT, HUGE, -HUGE, HUGE, True, HUGE, -HUGE),
    commands.EndSchedule(NO_TEXT),
    commands.TellTime(HUGE, True),
    commands.TellTime(-HUGE),
    commands.BeginRestore(NO_TEXT, HUGE, HUGE, HUGE, -HUGE, HUGE),
    commands.RestorePart(NO_TEXT, 0, b"\xc1", b""),
    commands.EndRestore(NO_TEXT, HUGE, HUGE),
    commands.EndRestore(NO_TEXT, 0, -HUGE),
    commands.AcquireTenure(-HUGE),
    commands.ReleaseTenure(HUGE),
    commands.AcquireTenure(HUGE),
    commands.PledgeTenure(HUGE, "f" * 1_000),
    commands.AddTunnelPeer(NO_TEXT, NO_TEXT, NO_TEXT, (NO_TEXT,), lifetime_ms=HUGE),
    commands.RemoveTunnelPeer(NO_TEXT, NO_TEXT, NO_TEXT),
    commands.RestoreTunnelPeers(NO_TEXT, HUGE, ()),
    commands.AddTunnelPeerV3(NO_TEXT, NO_TEXT, NO_TEXT, (NO_TEXT,), lifetime_ms=HUGE),
    commands.RemoveTunnelPeerV3(NO_TEXT, NO_TEXT, NO_TEXT),
    commands.RestoreTunnelPeersV3(NO_TEXT, HUGE, (), (DisabledKey(NO_TEXT),)),
    commands.SetKeyDisabled(NO_TEXT, True),
    commands.AddTunnelPeerV4(NO_TEXT, NO_TEXT, NO_TEXT, owner=NO_TEXT, default_lifetime_ms=HUGE),
    commands.RemoveTunnelPeerV4(NO_TEXT, NO_TEXT, NO_TEXT),
    commands.AddPasskey(PASSKEY, commands.AddGrant(GRANT, HUGE)),
    commands.UsePasskey(commands.AddGrant(GRANT, 1), HUGE, HUGE),
    commands.RevokePasskeys(NO_TEXT),
    commands.RestoreRecords(NO_TEXT, HUGE, NO_TEXT, b""),
    commands.RestoreTunnelPeersV4(NO_TEXT, HUGE, ()),
    commands.RotateTunnelKey(NO_TEXT, NO_TEXT, NO_TEXT),
    commands.AllowAccess(NO_TEXT, NO_TEXT, (NO_TEXT,), (NO_TEXT,), NO_TEXT),
    commands.RevokeAccess(NO_TEXT, NO_TEXT, (NO_TEXT,), (NO_TEXT,)),
    commands.EndAccess(NO_TEXT),
    commands.SetTunnelDefaults(NO_TEXT, lifetime_ms=HUGE, unset=(NO_TEXT,)),
    commands.AddGrant(GRANT, HUGE),
    commands.AddPeerByGrant(GRANT.hash, commands.AddTunnelPeerV4("wg0", NO_TEXT, NO_TEXT), HUGE),
    commands.ChangePeerByGrant(GRANT.hash, commands.SetKeyDisabled(NO_TEXT, True), (), False),
    commands.RecordFiles((IssuedFile(NO_TEXT, NO_TEXT, b""),)),
    commands.SetLogRetention(HUGE),
    commands.StoreSecret(NO_TEXT, b"s"),
    commands.Reseal(NO_TEXT, (commands.NewSeal(NO_TEXT, b"", b"s"),)),
    commands.MarkUnchecked((GRANT.holder,)),
    commands.ClearUnchecked((GRANT.holder,)),
    commands.StartLifetimes(NO_TEXT, (NO_TEXT,), HUGE),
    commands.ShortenLifetimes(NO_TEXT, (NO_TEXT,), HUGE),
    commands.SetTunnelDns(NO_TEXT, None),
    commands.SetAccess(NO_TEXT, POLICY, NO_TEXT),
    commands.RecordLifetime(LIFETIME),
    commands.RecordClaimMapping(MAPPING),
    commands.PutValue(NO_TEXT, NO_TEXT),
    commands.PutValue(NO_TEXT, NO_TEXT, HUGE, -HUGE),
    commands.DeleteValue(NO_TEXT, HUGE, HUGE),
    commands.PutValueInSlot(NO_TEXT, NO_TEXT, slot=NO_TEXT, counter=HUGE),
    commands.DeleteValueInSlot(NO_TEXT, slot=NO_TEXT, counter=-HUGE),
    commands.AckWithSubstitute(NO_TEXT, HUGE, b"", NO_TEXT),
    commands.PushInSlot((NewTask(b"1", key=NO_TEXT),), NO_TEXT, HUGE),
    commands.AckWithEnding(NO_TEXT, HUGE, b"", Ending.NONE),
    commands.FailWithEnding(NO_TEXT, HUGE, NO_TEXT, HUGE, Ending.NONE),
    commands.SetKeyLifetime(NO_TEXT, HUGE),
    commands.PushByTask((NewTask(b"1"),), NO_TEXT, HUGE),
    commands.PushByTaskInSlot((NewTask(b"1"),), NO_TEXT, HUGE, NO_TEXT, HUGE),
    commands.ClaimInSlot("", NO_TEXT, NO_TEXT, 0, -1, slot=NO_TEXT, counter=HUGE),
    commands.ClaimInOrder("", NO_TEXT, NO_TEXT, 0, -1, slot=NO_TEXT, counter=HUGE),
    commands.PostponeTask(NO_TEXT, HUGE, NO_TEXT, -HUGE),
    commands.DetachTask(NO_TEXT, HUGE, NO_TEXT, -HUGE),
    commands.Exchange(NO_TEXT, (commands.ReturnTask(NO_TEXT, HUGE),), None),
    commands.MovePerson(GRANT.holder, GRANT.holder, NO_TEXT),
    commands.ChangePerson(GRANT.holder, NO_TEXT, NO_TEXT, HUGE, HUGE),
    commands.ChangeTogether(NO_TEXT, (commands.AssignDevice(NO_TEXT, NO_TEXT, None),) * 2),
    commands.VouchForPerson(GRANT.holder, NO_TEXT, NO_TEXT),
    commands.ChangeWithHistory((commands.VouchForPerson(GRANT.holder, NO_TEXT, NO_TEXT),), ()),
    commands.AssignDevice(NO_TEXT, NO_TEXT, None),
    commands.GiveDevice(NO_TEXT, NO_TEXT, GRANT.holder),
    commands.AddDeviceOfPerson(
        commands.AddTunnelPeerV4(NO_TEXT, NO_TEXT, NO_TEXT), GRANT.holder, NO_TEXT
    ),
    commands.RenewDevices(GRANT.hash, (NO_TEXT,), HUGE, NO_TEXT),
    commands.RevokeGrants(NO_TEXT),
    commands.RecordSightings((PeerSighting(NO_TEXT, NO_TEXT, NO_TEXT, HUGE),)),
    commands.ClaimOldestTasks("", NO_TEXT, NO_TEXT, 0, -1),
    commands.Remember(NO_TEXT, NO_TEXT, NO_TEXT),
    commands.ApplicationCommand("words", b"\xff"),
    commands.ApplicationCommand("words", b""),
    PushTasks((NewTask(b"1"),)),
]


def test_apply_never_raises() -> None:
    """The exception is an embedded machine's failure: see `test_application`."""
    driver = Driver.of(Words)
    assert {type(command) for command in STRANGE} == set(commands.COMMAND_KINDS)
    for attempt, now_ms in enumerate((5, -HUGE, 50_000, HUGE)):
        driver.now_ms = now_ms
        for number, command in enumerate(STRANGE):
            driver.do(command)
            driver.do(command, f"{NO_TEXT}{attempt}.{number}")
            driver.do(command, f"{NO_TEXT}{attempt}.{number}")
    driver.machine.digest()
    with pytest.raises(DataDamaged):  # Such a state cannot be loaded.
        driver.restored()


def test_apply_is_total_in_the_order_of_entries_only() -> None:
    machine = Machine()
    with pytest.raises(AssertionError):
        machine.apply(2, [Change(0, "", AdvanceTime())])


def test_a_refusal_becomes_the_error_of_its_code() -> None:
    error = Refusal("lease_lost", "Gone.").to_error()
    assert isinstance(error, LeaseLost)
    assert (error.message, error.changed) == ("Gone.", False)
    assert error.hint
    assert isinstance(Refusal("not_found", "").to_error(), NotFound)


def test_no_apply_does_more_than_its_share(monkeypatch: pytest.MonkeyPatch) -> None:
    """However much is overdue, one apply removes at most the bound of each kind."""
    monkeypatch.setattr(expiry, "MAX_EXPIRIES_PER_APPLY", 3)
    driver = Driver()
    for _ in range(10):
        driver.push()
        driver.do(CancelTask(str(driver.machine.queue_stats()["default"].cancelled + 1)))
    driver.wait(DAY_MS)
    left = []
    for _ in range(5):
        driver.do(AdvanceTime())
        left.append(len(driver.machine.list_tasks()[0]))
    assert left == [7, 4, 1, 0, 0]


def failing(error: type[Exception]) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise error

    return fail


def test_a_change_that_fails_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver()
    driver.push()
    monkeypatch.setattr(TaskIndex, "replace", failing(KeyError))
    claim = Change(driver.now_ms, "", ClaimTasks("w", "", "", 30_000, 1))
    passing = Change(driver.now_ms, "", AdvanceTime())
    with pytest.raises(CommandFailed) as caught:
        driver.machine.apply(2, [passing, passing, claim, passing])
    assert (caught.value.index, caught.value.position) == (2, 2)


def test_a_failed_change_has_no_effect_and_later_ones_must_be_repeated() -> None:
    driver = Driver()
    driver.push()
    claim = Change(driver.now_ms, "r-1", ClaimTasks("w", "", "", 30_000, 1))
    push = Change(driver.now_ms, "r-2", PushTasks((NewTask(b"2"),)))
    outcomes = driver.machine.apply(2, [push, claim, push], 1)
    assert [getattr(outcome, "code", "") for outcome in outcomes] == ["", "internal", "overloaded"]
    assert driver.machine.failed_index == 2
    assert driver.restored().failed_index == 2
    assert driver.refused(claim.command, "r-1") == "internal"
    assert driver.machine.queue_stats()["default"].ready == 2


@pytest.mark.parametrize("error", [MemoryError, RecursionError, OSError])
def test_a_lack_of_resources_is_no_fault_of_a_command(
    error: type[Exception], monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = Driver()
    driver.push()
    monkeypatch.setattr(TaskIndex, "replace", failing(error))
    with pytest.raises(error):
        driver.claim()
