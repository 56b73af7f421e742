"""Events keep their code and data in storage, and the sentences of earlier versions are read."""

import msgspec
import pytest

from nefia.api import history as h
from nefia.api.remarks import causes as c
from nefia.base.errors import TooLarge
from nefia.base.feature_levels import CODED_LEVEL
from nefia.state.cluster.events import encode_detail, shown, what_happened
from nefia.state.commands import RecordEvent
from nefia.state.limits import MAX_CODED_CHARACTERS, MAX_DETAIL_CHARACTERS
from nefia.state.migrations.sentences import read_cause
from nefia.state.records import Event

MIB, GIB = 2**20, 2**30
GAVE_UP = c.GaveUpOnService("wg0", 3)

RELEASED_CAUSES = [
    (c.NoLeaderKnown(), "no leader is known"),
    (c.LeaderGaveUp("n1"), "n1 has given up"),
    (c.LeaderEnded("n1"), "the process of n1 has ended"),
    (c.LeaderSilent("n1", 1.25), "nothing heard from n1 for 1.25 s"),
    (c.ToldToCampaign("n1"), "n1 transferred the leadership"),
    (c.NewEpoch(), "a new epoch begins"),
    (c.NotReported(), "it has not reported its health yet"),
    (c.IsWitness(), "it is a witness (may_lead: false)"),
    (c.IsDrained(), "an operator has drained it"),
    (c.LacksServices(("a", "b")), "its configuration lacks the services a, b"),
    (GAVE_UP, "wg0 has failed on it 3 times in a row"),
    (c.FailedRecently(), "it has failed recently"),
    (c.DaemonStopping(), "the daemon is stopping"),
    (c.HigherPriority("n2"), "n2 has the higher priority"),
    (c.HoldsData("n2"), "n2 has the services' data"),
    (c.WriteStalled(), "a disk write has stalled"),
    (c.TenureExpired(), "the guard's lease has expired"),
    (c.BySwitchover(c.Requested()), "switchover"),
    (c.ByResignation(c.WriteFailed()), "resignation (the disk failed)"),
    (c.Unrecognized("it is tired"), "it is tired"),
]

RELEASED_EVENTS = [
    (h.Elected(c.LeaderEnded("n1")), "elected", "the process of n1 has ended"),
    (h.Switchover("n1", GAVE_UP), "transfer", "from n1"),
    (h.Resigned(c.WriteFailed()), "resigned", "the disk failed"),
    (h.Added(("a", "b"), ("c",)), "added", "voters: a, b; learners: c"),
    (h.Founded(("a",)), "founded", "voters: a"),
    (h.Moved("b:9700"), "moved", "now at b:9700"),
    (h.Drained("n2"), "maintenance", "n2 is drained"),
    (h.Undrained("n2"), "maintenance", "n2 is resumed"),
    (h.Unreachable(5.0), "unreachable", "silent for more than 5s"),
    (h.Unfit(c.ChecksFail("eth0 is down")), "unfit", "eth0 is down"),
    (
        h.DiskLow(0, 16 << 20),
        "disk_low",
        "the disk with the data directory has only 0B of 16MiB free, and this node stops working "
        "when it is full",
    ),
    (
        h.DiskLow(GIB // 2, 20 * GIB),
        "disk_low",
        "the disk with the data directory has only 0.5 of 20.0 GiB free, and this node stops "
        "working when it is full",
    ),
    (
        h.MemoryLow(c.LacksMemory(200 * MIB, 64 * MIB, 256 * MIB)),
        "memory_low",
        "it has 200MiB of memory, and the state_limit of 64MiB needs 256MiB",
    ),
    (
        h.StateFull(0.85, 16 * MIB, "tasks 13MiB"),
        "state_full",
        "the state is at 85% of its state_limit of 16MiB (tasks 13MiB), and new work is refused at "
        "100%; raise state_limit, if all members have the memory. Or if nobody needs the finished "
        "tasks, run nefia queue remove --state done",
    ),
    (
        h.StateFull(0.9, None, "tasks 1GiB"),
        "state_full",
        "the state is at 90% of a fixed bound (tasks 1GiB), and new work is refused at 100%; "
        "if nobody needs the finished tasks, run nefia queue remove --state done",
    ),
    (h.LogCorrupted(), "log_damaged", "it is being repaired from the other members"),
    (h.LogWasCorrupted(), "log_damaged", "it was repaired from the other members"),
    (h.LogRepaired(), "log_healed", ""),
    (h.StateDiffers(7), "state_differs", "at entry 7"),
    (h.StateLimitSet(32 * MIB), "state_limit", "set to 32MiB"),
    (
        h.CommandFailed("push"),
        "command_failed",
        "push could not be applied, and has changed nothing",
    ),
    (h.ServiceRuns("a"), "service", "a runs"),
    (h.ServicesRunning(("a", "b")), "services_running", "a, b"),
    (h.ServiceFailure("a", "b runs\nc"), "service_failed", "a failed: b runs\nc"),
    (h.RepeatedFailure("a", "b has stopped"), "service", "a failed: b has stopped"),
    (h.ServiceSwitched("a", "stopped"), "service", "an operator has stopped a"),
    (h.ServiceRefreshed("a", "reloaded"), "service", "a is reloaded"),
    (h.PeerChanged("wg0", "p", "added", ("::/0",)), "tunnel", "p of wg0 is added: ::/0"),
    (h.PeerSwitched("wg0", "p", "disabled"), "tunnel", "p of wg0 is disabled"),
    (
        h.Failover("n1", "n2", (c.BySwitchover(GAVE_UP), c.NoHeartbeat()), 1200, ("a", "b")),
        "failover",
        '{"format":1,"old":"n1","cause":"switchover (wg0 has failed on it 3 times in a row), then '
        'no heartbeat","downtime_ms":1200,"down":"a, b"}',
    ),
    (
        h.Failover("n1", "n2", (c.LeadershipLost(),)),
        "failover",
        '{"format":1,"old":"n1","cause":"leadership was lost","downtime_ms":null,"down":""}',
    ),
]


def stored(kind, detail, reason="", asked_by=""):
    RecordEvent(kind, "n2", 1, detail, reason, 0).check()
    return Event(1, 1, 1, kind, "n2", detail, reason, 0, 0, asked_by)


@pytest.mark.parametrize(("cause", "sentence"), RELEASED_CAUSES)
def test_a_released_cause_keeps_its_sentence_and_is_read(cause, sentence):
    assert (str(cause), read_cause(sentence)) == (sentence, cause)


@pytest.mark.parametrize(("what", "kind", "detail"), RELEASED_EVENTS)
def test_an_event_shows_the_same_however_it_is_stored(what, kind, detail):
    assert (what.kind(), encode_detail(what, CODED_LEVEL - 1)) == (kind, detail)
    old, new = (stored(kind, it, what.reason) for it in (detail, encode_detail(what, CODED_LEVEL)))
    assert what_happened(old) == what_happened(new) == what
    assert shown(old) == shown(new)
    sent = msgspec.json.decode(msgspec.json.encode(shown(new)), type=h.HistoryEvent)
    assert sent.happening() == what


def test_the_stored_form_is_fixed():
    assert encode_detail(h.Elected(c.LeaderEnded("n1")), CODED_LEVEL) == (
        '{"code":"elected","cause":{"code":"leader_ended","leader":"n1"}}'
    )
    assert encode_detail(h.Added(("a",), ("b",)), CODED_LEVEL) == (
        '{"code":"added","voters":["a"],"learners":["b"]}'
    )


def test_an_operators_reason_is_never_taken_for_a_cause():
    event = stored("transfer", "from n1", "it has failed recently", asked_by="root on n1")
    assert what_happened(event) == h.Switchover("n1", c.Requested("it has failed recently"))


@pytest.mark.parametrize("level", [CODED_LEVEL - 1, CODED_LEVEL])
@pytest.mark.parametrize("text", ["x; services down 9.9 s", '"\n' * 900])
def test_the_facts_of_a_failover_do_not_depend_on_its_words(text, level):
    what = h.Failover("n1", "n2", (c.Unrecognized(text),), 1234, ("service",) * 128)
    read = what_happened(stored("failover", encode_detail(what, level)))
    assert (read.old, read.new, read.downtime_ms) == ("n1", "n2", 1234)


@pytest.mark.parametrize(
    ("kind", "detail"),
    [
        ("elected", '{"code":"of_a_later_version"}'),
        ("elected", '{"code":"service_runs","service":"a"}'),
        ("unreachable", '{"code":"unreachable","seconds":1e300}'),
        ("state_limit", '{"code":"state_limit","limit_bytes":-1}'),
        ("state_limit", "set to much"),
        ("of_a_later_version", "anything"),
    ],
)
def test_an_invalid_detail_is_shown_as_it_is(kind, detail):
    event = shown(stored(kind, detail))
    assert (event.code, event.detail) == ("unrecognized", detail)


def test_an_unknown_code_of_a_newer_daemon_is_tolerated():
    event = shown(stored("elected", "it is new"))
    event.code = "of_a_later_version"
    assert event.happening() == h.Undescribed("elected", "it is new")


def test_details_are_bounded():
    for detail in ("x" * (MAX_DETAIL_CHARACTERS + 1), '{"code":'.ljust(MAX_CODED_CHARACTERS + 1)):
        with pytest.raises(TooLarge):
            stored("service", detail)
