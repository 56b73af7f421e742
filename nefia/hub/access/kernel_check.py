"""The eligibility check that this kernel can close the members' ports to a tunnel's peers.

A tunnel without rules runs even if it cannot. The check only lets a node that can go first.
"""

import os
from collections.abc import Iterator, Sequence
from functools import partial

import trio

from nefia.base.clock import NodeClock
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.access import tables
from nefia.hub.access.enforcer import Enforcers
from nefia.hub.access.layout import layout_of
from nefia.services.checks.eligibility import Condition

INTERVAL_SECONDS = 3.0
PROBE_SECONDS = 1.0
FAILURES = 1
SUCCESSES = 1


class KernelCheck:
    def __init__(self, enforcers: Enforcers, clock: NodeClock) -> None:
        self._enforcers = enforcers
        self._clock = clock
        self._has_passed = False
        """A kernel that has taken the table once is not asked again."""

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterator[Condition]:
        for each in services:
            if isinstance(each, WireguardConfig):
                ask = partial(self._ask, each.interface)
                yield Condition("nftables", each.name, ask, INTERVAL_SECONDS, FAILURES, SUCCESSES)

    async def _ask(self, interface: str) -> str:
        why = await self._probe(interface) or self._enforcers.of(interface).why_ports_open
        if why:
            return f"nftables refuses to close the members' ports to the peers ({why})"
        return ""

    async def _probe(self, interface: str) -> str:
        await trio.lowlevel.checkpoint()
        if self._has_passed or os.geteuid() != 0:  # Without root no tunnel runs, as in the demo.
            return ""
        probe = partial(tables.probe, layout_of(interface, None), is_owned=False)
        # Another program may hold the lock of nftables, which is no refusal.
        with self._clock.deadline_scope(self._clock.now() + PROBE_SECONDS):
            try:
                await trio.to_thread.run_sync(probe, abandon_on_cancel=True)
            except OSError as error:
                return error.strerror or str(error)
            self._has_passed = True
        return ""
