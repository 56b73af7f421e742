"""How the daemon learns that the portal serves, and what it says about the certificate."""

import json
import os
import socket
import sys
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trio
import trio.lowlevel

from nefia.base.errors import ServiceFailed
from nefia.config.schema.portal import PortalConfig
from nefia.services import portal
from nefia.services.interface import Tenure
from nefia.services.shares.claims import ShareClaims

TENURE = Tenure("node-1", "cluster", 1, "a test")
AS_NOBODY = """
import os, socket, sys
os.setuid(65534)
with socket.socket(socket.AF_UNIX) as pulses:
    pulses.connect("\\0" + sys.argv[1])
    try:
        pulses.send(b".")
        pulses.recv(1)
    except ConnectionError:
        pass
"""


@pytest.fixture
async def starting(nursery, tmp_path):
    """A service whose guard has started the process, which the test plays. Only the test ends the
    service's wait for a pulse."""
    it = SimpleNamespace(is_ready=trio.Event(), is_late=trio.Event(), error="")
    launched = trio.Event()

    async def ask(make):
        if section := getattr(make(1), "service", None):
            it.name = json.loads(section["run"][-1])["pulses"]
            launched.set()
        return ""

    async def sleep(seconds):
        if seconds > portal.PULSE_SECONDS:
            await it.is_late.wait()

    async def start():
        try:
            await it.service.start(TENURE)
        except ServiceFailed as failure:
            it.error = failure.message
        it.is_ready.set()

    guard = SimpleNamespace(started={}, services={}, remains={}, state_dir=tmp_path)
    guard.ask, guard.send, guard.sleep, guard.forget = ask, id, sleep, id
    guard.shares = ShareClaims(guard, clock=None)
    it.guard = guard
    guard.promotions = SimpleNamespace(stopped=id)
    it.service = portal.PortalService(PortalConfig(name="portal", url="https://a.example"), guard)
    nursery.start_soon(start)
    await launched.wait()
    return it


def connect(name):
    pulses = socket.socket(socket.AF_UNIX)
    pulses.connect(f"\0{name}")
    return pulses


async def test_it_runs_from_its_first_pulse_until_they_cease(starting):
    with connect(starting.name) as pulses:
        await trio.testing.wait_all_tasks_blocked()
        assert not starting.is_ready.is_set()
        pulses.send(b".")
        await starting.is_ready.wait()
        assert not starting.error
        with pytest.raises(ConnectionRefusedError), socket.socket(socket.AF_UNIX) as late:
            late.connect(f"\0{starting.name}")

        starting.is_late.set()
        assert "it has hung for 10 s" in (await starting.service.failed()).message
        await starting.service.stop("it has failed")
        assert pulses.recv(1) == b""


async def test_status_warns_of_a_frozen_portal_until_it_thaws(starting, nursery, mock_clock):
    async def codes_after(seconds):
        for _ in range(2 * seconds):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(0.5)
        return [each.code for each in starting.service.status().remarks]

    starting.guard.sleep = trio.sleep
    with connect(starting.name) as pulses:
        pulses.send(b".")
        await starting.is_ready.wait()
        nursery.start_soon(starting.service.failed)
        assert await codes_after(2) == []
        assert await codes_after(1) == ["portal_silent"]
        pulses.send(b".")
        assert await codes_after(1) == []
        await starting.service.stop("the test ends")


async def test_status_warns_while_it_reports_an_overload(starting):
    with connect(starting.name) as pulses:
        for pulse, codes in ((b".!", ["portal_overloaded"]), (b"!.", [])):
            pulses.send(pulse)
            await starting.is_ready.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(starting.service.failed)
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
            assert [each.code for each in starting.service.status().remarks] == codes
    await starting.service.stop("the test ends")


async def test_a_process_that_ends_first_fails_with_the_guards_cause(starting):
    connect(starting.name).close()
    await trio.testing.wait_all_tasks_blocked()
    assert not starting.is_ready.is_set()
    starting.service.has_failed("exit status 1")
    await starting.is_ready.wait()
    assert starting.error == "portal did not start: exit status 1"
    await starting.service.stop("it did not start")


@pytest.mark.skipif(os.geteuid() != 0, reason="becomes another user")
async def test_another_user_cannot_report_for_it(starting):
    with trio.move_on_after(10):
        await trio.run_process([sys.executable, "-Sc", AS_NOBODY, starting.name])
    assert not starting.is_ready.is_set()
    with connect(starting.name) as pulses:
        pulses.send(b".")
        await starting.is_ready.wait()
    assert not starting.error
    await starting.service.stop("the test ends")


@pytest.mark.parametrize(
    ("lifetime", "left", "says"),
    [
        (90, 15.5, None),
        (90, 13.5, "expires in 13 days"),
        (6, 2, None),
        (6, 0.5, "expires within a day"),
        (90, -0.5, "has expired"),
    ],
)
def test_status_warns_before_the_certificate_expires(lifetime, left, says):
    service = portal.PortalService(PortalConfig(name="portal", url="https://a.example"), None)
    end = datetime.now(UTC) + timedelta(left)
    service._certificate = SimpleNamespace(not_before=end - timedelta(lifetime), not_after=end)
    warnings = [each.message for each in service.status().remarks]
    assert [says in each for each in warnings] == ([True] if says else [])
