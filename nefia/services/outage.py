"""Tells whether a leader still serves its clients while a planned stop waits for its workers.

A job may take ten minutes to finish. That costs nothing while the virtual IPs and tunnels work. But
if the leader is moving because its cable was pulled, nobody is served until the wait is over.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import trio

from nefia.node.placement.member_health import MemberHealth
from nefia.services.interface import HealthSource, Service, Tenure


async def await_outage(
    tenure: Tenure, health: HealthSource, members: MemberHealth, services: Sequence[Service]
) -> str:
    """Wait until one of these running services cannot serve, and return the reason."""
    reasons: list[str] = []

    async def end_with(failure: Callable[[], Awaitable[object]]) -> None:
        reasons.append(str(await failure()))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        names = {service.config.name for service in services}
        nursery.start_soon(end_with, partial(_await_failed_check, names, members))
        for service in services:
            nursery.start_soon(end_with, service.failed)
            nursery.start_soon(end_with, partial(health.failure, service.config, tenure))
    return reasons[0]


async def _await_failed_check(names: set[str], members: MemberHealth) -> str:
    """Wait until a check of these services, such as an uplink's, makes this node ineligible.

    Weighted checks and the clock are not among the `failing` checks.
    """
    while not any(check.service in names for check in members.own.failing):
        await members.changed.wait()
    return members.own.reason
