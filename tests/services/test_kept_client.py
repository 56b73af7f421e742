"""The daemon's client of a real guard, while that keeps a service after a lapse."""

import math
import os
import signal
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.linux.syscalls import boottime
from nefia.services.guard_client import client
from nefia.services.guard_client.client import open_guard
from nefia.services.guarded import external_service
from nefia.services.interface import Remains
from tests.guard.guard_driver import guard as guard_process
from tests.guard.guard_driver import shell
from tests.guard.hidden_processes import without
from tests.node.staged_tenure import StagedGuard
from tests.services.real_guard import CLOCK, TENURE, lost, over
from tests.waiting import eventually

pytestmark = pytest.mark.realtime

BUDGET = 2.0
TUNNEL = WireguardConfig(name="tunnel", config=Path("/nowhere/wg0.conf"))
KEEPS_TUNNELS = (
    "from nefia.guard.plan import Plan; real = loop.plan_of; "
    "loop.plan_of = lambda config, *args, **kwargs: Plan(has_kernel_lease=lambda: {held}) "
    "if config.kind == 'wireguard' else real(config, *args, **kwargs); "
    "loop.removal_of = lambda config: Plan(); "
    "loop.TenureMachine._set_kill_timer = lambda self: None"
)
"""A tunnel without a link, in a guard that only its daemon would kill."""


@pytest.fixture
def lapsed(tmp_path, monkeypatch):
    @asynccontextmanager
    async def after_a_lapse(*, held=True, lease=60.0):
        without(monkeypatch, KEEPS_TUNNELS.format(held=held))
        monkeypatch.setattr(client, "STATUS_SECONDS", 1000.0)
        monkeypatch.setattr(external_service, "read_tunnel_file", lambda path: TunnelFile())
        monkeypatch.setenv(client.UNIT_ONLY, "unit")
        with guard_process(tmp_path, listens=True) as process:
            process.connection.close()
            async with open_guard([], tmp_path, CLOCK) as guard:
                await over(guard)
                await guard.begin(1, boottime() + lease, BUDGET)
                for service in map(guard.service, (TUNNEL, shell("exec sleep 100"))):
                    service._script_digests = trio.lowlevel.checkpoint
                    await service.start(TENURE)
                guard.lapse("a test")
                assert guard.kept == {"tunnel"}, "it does not wait for the guard's answer"
                await over(guard)
                yield guard, process.process.pid

    return after_a_lapse


async def test_a_kept_service_remains_until_another_end(lapsed) -> None:
    async with lapsed() as (guard, _):
        assert (guard.kept, guard.remains) == ({"tunnel"}, {"tunnel": Remains.SERVICE})
        assert guard.started.keys() == guard.services.keys() == {"tunnel"}
        guard.end("planned")
        assert not guard.kept
        await over(guard)
        assert not guard.remains


@asynccontextmanager
async def staged_after_a_lapse():
    guard = StagedGuard()
    guard.keepable = {"tunnel"}
    await guard.begin(1, boottime() + 60, BUDGET)
    guard.lapse("a test")
    yield guard, 0


@pytest.mark.parametrize("is_staged", [True, False])
async def test_the_staged_guard_renews_begins_and_ends_like_the_real_one(lapsed, is_staged) -> None:
    async with staged_after_a_lapse() if is_staged else lapsed() as (guard, _):
        acknowledged, changes, soon = [], [], boottime() + 70
        guard.on_lease = acknowledged.append
        guard.on_remains = lambda: changes.append(guard.kept)
        assert (guard.kept, guard.lease_end) == ({"tunnel"}, -math.inf)

        guard.renew(soon)
        await eventually(lambda: acknowledged == [soon])
        assert guard.lease_end == -math.inf, "only the kept service has this lease"

        assert await guard.begin(1, soon + 1, BUDGET)
        assert (guard.lease_end, acknowledged[-1]) == (soon + 1, soon + 1)
        guard.renew(soon + 2)
        await eventually(lambda: guard.lease_end == acknowledged[-1] == soon + 2)

        guard.end("planned")
        assert (guard.kept, guard.lease_end, changes[-1]) == (set(), -math.inf, set())


async def test_the_guard_has_the_last_word_on_what_is_kept(lapsed) -> None:
    async with lapsed(held=False) as (guard, _):
        assert (guard.kept, guard.remains) == (set(), {})


async def test_the_end_of_the_extension_is_reported_and_the_term_may_begin_again(lapsed) -> None:
    async with lapsed(lease=1.0) as (guard, pid):
        await eventually(lambda: not guard.kept)
        await over(guard)
        assert not guard.remains
        await guard.begin(1, boottime() + 60, BUDGET)
        assert guard._pid == pid


async def test_the_guard_is_unavailable_while_it_cleans_up_after_the_extension(lapsed) -> None:
    """A slow PostDown keeps all services down, so another node would do better."""
    async with lapsed(lease=1.0) as (guard, _):
        with trio.fail_after(10 * BUDGET):
            await guard.unavailable()
            assert not guard.kept
            await guard.available()


async def test_a_guard_that_freezes_while_it_keeps_a_service_is_killed(lapsed) -> None:
    async with lapsed(lease=1.0) as (guard, pid):
        os.kill(pid, signal.SIGSTOP)
        await lost(guard)
        assert not guard.kept
