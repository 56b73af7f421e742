"""Keeps a tunnel's `Admission`, and computes it again only when its inputs change.

With thousands of peers `admit` is slow. So it runs in a thread, decides again only on the records
that have changed, and a standby runs it in advance.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio
from msgspec.structs import replace

from nefia.api.hub.access import in_other_case
from nefia.api.hub.people import LOST
from nefia.api.remarks import Remark
from nefia.api.remarks.access import AccessRulesOrphaned, GroupsWithoutRules
from nefia.base.text import MAX_LISTED_KEYS
from nefia.config.schema.portal import UNMATCHED
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.wg_quick import TunnelFile
from nefia.hub.access import published_names
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers import claims
from nefia.hub.peers.admission import Admission, Decision, PeerRegistry, PerRecord, admit
from nefia.hub.peers.replicated_state import TunnelStore


class Inputs(NamedTuple):
    """Everything that decides which peers are admitted."""

    file: TunnelFile
    registry: PeerRegistry
    addresses: Mapping[str, str]
    """The address of each endpoint that the file gives by host name."""
    overrides: HookOverrides


class _Result(NamedTuple):
    inputs: Inputs
    admission: Admission


class Admitter:
    """Decides for one tunnel. It changes nothing on the link."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._decisions = PerRecord[Decision]()
        self.in_force = Admission()
        self.inputs: Inputs | None = None
        """The inputs from which `in_force` was computed."""
        self._newest: _Result | None = None
        """The last result of `admit`. On a standby it is not in force, and no status shows it."""

    @property
    def last_file(self) -> TunnelFile | None:
        return self._newest.inputs.file if self._newest else None

    async def compute(self, inputs: Inputs) -> Admission:
        """Return who would be admitted, and keep the result for `put_in_force`."""
        if self._newest is None or self._newest.inputs != inputs:
            decide = partial(admit, self._service, *inputs, self._decisions)
            admission = await trio.to_thread.run_sync(decide, abandon_on_cancel=True)
            self._newest = _Result(inputs, admission)
        return self._newest.admission

    async def put_in_force(self, inputs: Inputs) -> None:
        if inputs != self.inputs:
            self.in_force = await self.compute(inputs)
            self.inputs = inputs

    def access_remarks(self, store: TunnelStore) -> Iterator[Remark]:
        """Yield the warnings about the access rules in force, or about a renamed tunnel's rules."""
        name = self._service
        if self.inputs:
            registry = self.inputs.registry
            of_names = published_names.warnings(registry.dns.get(name), registry.policy_of(name))
            yield from islice(of_names, MAX_LISTED_KEYS)
        restriction = self.in_force.restriction
        if restriction:
            mistyped = restriction.without_rules - {UNMATCHED, LOST}
            for warning in GroupsWithoutRules.of(name, mistyped):
                similar = (in_other_case(it, restriction.access.groups) for it in warning.first)
                yield replace(warning, similar=tuple(dict.fromkeys(filter(None, similar))))
            maps_claims = claims.decide_groups(store.configured())
            yield from self.in_force.review.warnings(name, maps_claims=maps_claims)
        elif self.inputs and self.inputs.registry.access:
            tunnels = {it.name for it in store.configured() if isinstance(it, WireguardConfig)}
            for former in sorted(set(self.inputs.registry.access) - tunnels):
                yield AccessRulesOrphaned(name, former)
