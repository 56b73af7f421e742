"""How a service's output is collected from the members' guards and journals."""

import json
from types import SimpleNamespace

import pytest
import trio
from attrs import evolve

from nefia.api.service_logs import LogEntry, ServiceLogs
from nefia.base.clock import TrioNodeClock
from nefia.base.container import guard_log_command
from nefia.base.errors import NotFound
from nefia.base.mask import Mask
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.ipc import TailEntry, TailPart
from nefia.services import former_variables, logs, unit_journal
from nefia.services.logs import LogCollector, in_order
from nefia.services.unit_journal import TOO_LONG, lines_of


def line(node: str, term: int | None, minute: int) -> LogEntry:
    return LogEntry(node, "line", term, f"2027-01-04T12:{minute:02}:00.000000Z", "")


def test_tenures_are_in_the_order_of_their_terms_whatever_the_clocks_say():
    ahead = [line("a", term=1, minute=30), line("a", term=3, minute=32)]
    behind = [line("b", term=2, minute=1), line("b", term=4, minute=3)]
    assert [each.term for each in in_order([ahead, behind])] == [1, 2, 3, 4]


def test_a_line_from_before_a_reboot_goes_by_the_clock():
    rebooted = [line("a", term=None, minute=5)]
    other = [line("b", term=1, minute=1), line("b", term=3, minute=9)]
    assert [each.term for each in in_order([rebooted, other])] == [1, None, 3]


def test_the_journals_lines_are_masked_and_stay_text():
    messages = ["key Zq7Xw9Kp", [*b"\x1b[2J\x1b[31mZq7X\x1b[0mw9Kp\xff"], None, "two\nlines", ""]
    records = "".join(
        json.dumps({"__CURSOR": f"s={n}", "__REALTIME_TIMESTAMP": "1000000", "MESSAGE": it}) + "\n"
        for n, it in enumerate(messages)
    )
    lines, cursor = lines_of(records, Mask([("KEY", "Zq7Xw9Kp")]))
    texts = ["key ${KEY}", "\ufffd[2J${KEY}\ufffd", TOO_LONG, "two", "lines", ""]
    assert [each.text for each in lines] == texts
    assert cursor == "s=4"


APP = CommandConfig(name="app", run=("true",))
WEB = SystemdConfig(name="web", unit="web.service", env=(("KEY", "Zq7Xw9Kp"),))


class Member:
    """A node with its guard. Its calls go straight to the other members, as bytes."""

    def __init__(self, name, members, state_dir):
        self.node_id = name
        self.member_health = self
        self.calls = self
        self.members = members.keys()
        self._others = members
        self.is_connected = True
        self.may_lead = True
        self.hangs = False
        self.tails = {}
        self.collector = LogCollector(
            self, TrioNodeClock(), lambda: [APP, WEB], lambda: self, state_dir
        )

    def prints(self, *texts, term=1, service="app", kind="line", time=0.0):
        tail = self.tails.setdefault(service, [])
        for text in texts:
            tail.append(TailEntry(logs.BEGINNING + len(tail) + 1, kind, term, time, text))

    async def tail(self, name, after, count):
        if self.hangs:
            await trio.sleep_forever()
        if name not in self.tails:
            return None
        later = [each for each in self.tails[name] if each.number > after]
        return TailPart(later[-count:], has_gap=bool(after) and len(later) > count)

    def connected(self):
        return {name for name, each in self._others.items() if each.is_connected}

    def report_of(self, name):
        return self._others[name] if self._others[name].is_connected else None

    def serve(self, call, answer):
        self.answer = answer

    async def ask(self, name, call, wanted, seconds):
        wanted = call.request.decode(call.request.encode(wanted))
        with trio.fail_after(seconds):
            found = await self._others[name].answer(self.node_id, wanted)
        return call.answer.decode(call.answer.encode(found))

    async def logs(self, service="app", **options):
        return await self.collector.collect(ServiceLogs(service, **options))


@pytest.fixture
def members(tmp_path):
    made = {}
    for name in "abc":
        made[name] = Member(name, made, tmp_path)
    return SimpleNamespace(**made)


def texts(log):
    return [each.text or each.kind for each in log.entries]


async def test_the_output_of_all_members_is_collected(members):
    members.b.prints("first", term=1, time=61.5)
    members.a.prints("second", term=2)
    log = await members.a.logs()
    assert log.entries == [
        LogEntry("b", "line", 1, "1970-01-01T00:01:01.500000Z", "first"),
        LogEntry("a", "line", 2, "1970-01-01T00:00:00.000000Z", "second"),
    ]
    assert log.not_asked == {}
    assert log.archive == f"{guard_log_command()} --grep 'service=app '"


async def test_only_the_newest_lines_of_all_members_are_returned(members):
    members.a.prints("one", "two", term=1)
    members.b.prints("three", "four", term=2)
    assert texts(await members.c.logs(lines=3)) == ["two", "three", "four"]


async def test_a_page_keeps_the_newest_lines_that_fit(members, monkeypatch):
    monkeypatch.setattr(logs, "MAX_PAGE_BYTES", 2500)
    members.a.prints("1" * 1000, "2" * 1000, "3" * 1000)
    assert texts(await members.a.logs()) == ["2" * 1000, "3" * 1000]


async def test_a_follower_gets_each_line_once(members):
    members.a.prints("old")
    log = await members.a.logs(lines=0)
    assert log.entries == []

    members.a.prints("new")
    members.b.prints("after the failover", term=2)
    log = await members.a.logs(after=log.cursors)
    assert texts(log) == ["new", "after the failover"]

    for _ in range(2):
        log = await members.a.logs(after=log.cursors)
        assert log.entries == []


@pytest.mark.parametrize("has_run", [False, True])
async def test_a_follower_that_is_too_slow_sees_a_gap(members, has_run):
    if has_run:
        members.b.prints()
    cursors = (await members.a.logs()).cursors
    members.b.prints("one", "two", "three")
    assert texts(await members.a.logs(lines=2, after=cursors)) == ["gap", "two", "three"]


async def test_a_gap_marks_the_lines_that_another_member_has_displaced(members):
    cursors = (await members.a.logs()).cursors
    members.a.prints("one", term=1)
    members.b.prints("two", "three", term=2)
    assert texts(await members.a.logs(lines=2, after=cursors)) == ["gap", "two", "three"]


async def test_members_that_cannot_answer_are_named_and_keep_their_cursors(members):
    members.b.is_connected = False
    log = await members.a.logs(after={"b": "7"})
    assert log.not_asked == {"b": "it is not connected"}
    assert log.cursors == {"a": "1", "b": "7", "c": "1"}


async def test_a_hung_guard_is_named_and_a_witness_is_not_asked(members, autojump_clock):
    members.b.hangs = True
    members.c.hangs = True
    members.c.may_lead = False
    log = await members.a.logs()
    assert log.not_asked == {"b": "its guard or its journal does not answer"}


async def test_a_service_is_known_if_it_is_configured_or_has_run(members):
    assert (await members.a.logs("app")).entries == []
    with pytest.raises(NotFound, match='there is no service "gone"'):
        await members.a.logs("gone")

    members.b.prints("bye", service="gone")
    assert texts(await members.a.logs("gone")) == ["bye"]


async def test_a_units_journal_goes_between_the_marks_of_the_guard(members, monkeypatch):
    commands = []
    record = {"__CURSOR": "s=9", "__REALTIME_TIMESTAMP": "2000000", "MESSAGE": "key Zq7Xw9Kp"}

    async def journalctl(command):
        commands.append(command)
        return json.dumps(record)

    monkeypatch.setattr(unit_journal, "execute", journalctl)
    members.b.may_lead = False
    members.c.may_lead = False
    members.a.prints("", service="web", kind="start", term=4, time=1.0)
    members.a.prints("", service="web", kind="end", term=4, time=3.0)

    log = await members.a.logs("web", lines=50)
    assert texts(log) == ["start", "key ${KEY}", "end"]
    assert [each.term for each in log.entries] == [4, 4, 4]
    assert log.archive == "journalctl -u web.service"
    assert commands[0][-2:] == ["--unit=web.service", "--lines=50"]

    later = await members.a.logs("web", after=log.cursors)
    assert later.entries == []
    assert later.cursors == log.cursors


async def test_a_units_earlier_password_stays_masked(members, monkeypatch, tmp_path):
    async def journalctl(command):
        record = {"__CURSOR": "s=9", "__REALTIME_TIMESTAMP": "2", "MESSAGE": "Old5ecret Zq7Xw9Kp"}
        return json.dumps(record | {"_NAMESPACE": "shop"})

    monkeypatch.setattr(unit_journal, "execute", journalctl)
    former_variables.remember(tmp_path, [evolve(WEB, name="old", env=(("KEY", "Old5ecret"),))])
    former_variables.remember(tmp_path, [])
    former_variables.remember(tmp_path, [WEB])

    log = await members.a.logs("web")
    assert {*texts(log)} == {"${KEY} ${KEY}"}
    assert log.archive == "journalctl --namespace=+shop -u web.service"
    assert (tmp_path / former_variables.FILE_NAME).stat().st_mode & 0o077 == 0


async def test_a_journal_that_cannot_be_read_is_named(members, monkeypatch):
    async def journalctl(command):
        raise OSError("no journalctl")

    monkeypatch.setattr(unit_journal, "execute", journalctl)
    log = await members.a.logs("web")
    assert log.not_asked == dict.fromkeys("abc", "its journal cannot be read: no journalctl")
