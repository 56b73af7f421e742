"""Keeps the findings about a hub's upstreams current, and asks them for few outside names.

An upstream may have a quota, or a list of the names that it is asked most. So it is examined in
full only at first, and whenever one of two cheap checks gets another result than before:

* In each round, a query that needs no recursion shows whether the upstream is silent or refuses.
* Now and then, a *spot check* for one outside name shows whether it has the internet.

The spot checks of a healthy hub come to 4,800 a day at most, however many upstreams it has.
"""

import trio
from attrs import define

from nefia.base.clock import NodeClock
from nefia.hub.dns import upstreams
from nefia.hub.dns.upstreams import Finding, Findings, Grade, Upstream
from nefia.state.records import TunnelDns

ROUND_SECONDS = 5.0
IN_USE_SECONDS = 30.0
"""The pause between two spot checks of the upstream that dnsmasq asks first. Its cache can hide a
lost forwarder for 20 s more, and the loss is to be known within a minute."""
SPARES_SECONDS = 45.0
"""The other upstreams share one spot check in this time."""


@define
class _Known:
    """What is known about one upstream for outside names."""

    finding: Finding
    presence: Grade
    """The last result of `upstreams.presence`."""
    checked_at: float
    """When the upstream was last asked for an outside name."""
    spot_checks: int = 0


class UpstreamWatch:
    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._known: dict[Upstream, _Known] = {}

    async def round(self, dns: TunnelDns, failed: upstreams.Failures) -> Findings:
        """Check all upstreams. `dns` has them in the order in which dnsmasq asks them."""
        found: dict[Upstream, Finding] = {}

        async def check(each: Upstream) -> None:
            if each.domain:
                found[each] = await upstreams.examine_one(self._clock, each)
            else:
                found[each] = await self._check(each, _pause(each, dns, failed))

        async with trio.open_nursery() as nursery:
            for each in dict.fromkeys(upstreams.upstreams_of(dns)):
                nursery.start_soon(check, each)
        self._known = {each: it for each, it in self._known.items() if each in found}
        return dict(sorted(found.items()))

    async def _check(self, upstream: Upstream, pause: float) -> Finding:
        now = self._clock.now()
        presence = await upstreams.presence(self._clock, upstream.address)
        known = self._known.get(upstream)
        if known is not None and known.presence is presence:
            # Rounds are not exactly punctual, so the one nearest to the due time counts.
            if now + ROUND_SECONDS / 2 < known.checked_at + pause:
                return known.finding
            known.checked_at = now
            if await self._passes_spot_check(upstream, known):
                return known.finding
        finding = await upstreams.examine_one(self._clock, upstream)
        self._known[upstream] = _Known(finding, presence, checked_at=now)
        return finding

    async def _passes_spot_check(self, upstream: Upstream, known: _Known) -> bool:
        """Tell whether the next of the telling names still bears out the upstream's grade."""
        names = known.finding.telling_names
        name = names[known.spot_checks % len(names)]
        known.spot_checks += 1
        resolves = await upstreams.resolves(self._clock, upstream.address, name)
        return resolves == (known.finding.grade is Grade.RESOLVES)


def _pause(upstream: Upstream, dns: TunnelDns, failed: upstreams.Failures) -> float:
    """Return the time between two spot checks. A failed upstream is to be used again soon."""
    if upstream in failed:
        return 0.0
    in_use, *spares = dict.fromkeys(dns.upstreams)
    if upstream.address == in_use:
        return IN_USE_SECONDS
    return SPARES_SECONDS * len(spares)
