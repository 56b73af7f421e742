"""The deadline by which somebody has to sign in again, if the provider cannot be asked about them.

Below feature level 6 nothing is stored, so nobody gets a deadline before the upgrade is complete.
"""

from collections.abc import Iterable
from itertools import batched

from attrs import frozen

from nefia.config.schema.portal import OpenIdConfig
from nefia.hub.hubs import Hubs
from nefia.state.commands import MAX_APPROVALS_AT_ONCE, ClearUnchecked, MarkUnchecked
from nefia.state.records import Identity, UncheckedPerson


@frozen
class Deadlines:
    _hubs: Hubs

    def people(self) -> list[Identity]:
        return [each.identity for each in self._records()]

    def _records(self) -> Iterable[UncheckedPerson]:
        return self._hubs.node.machine.tunnels.of(UncheckedPerson).records.values()

    def _of(self, who: Identity) -> UncheckedPerson | None:
        table = self._hubs.node.machine.tunnels.of(UncheckedPerson)
        return table.records.get((who.issuer, who.subject))

    def ends_ms(self, who: Identity, openid: OpenIdConfig) -> int | None:
        record = self._of(who)
        return record.since_ms + round(openid.recheck_sign_in * 1000) if record else None

    def has_passed(self, who: Identity, openid: OpenIdConfig) -> bool:
        ends_ms = self.ends_ms(who, openid)
        return ends_ms is not None and ends_ms <= self._hubs.now()

    def could_rollback_help(self) -> bool:
        """Tell whether a rollback could still save somebody, by making an old token usable."""
        person = self._hubs.node.machine.tunnels.person
        waiting = (each.identity for each in self._records() if not each.has_signed_in)
        return any(not person(who).is_refused for who in waiting)

    async def start(self, people: Iterable[Identity]) -> None:
        """Give each of these people a deadline, unless they have one."""
        new = [who for who in people if not self._of(who)]
        for some in batched(new, MAX_APPROVALS_AT_ONCE):
            await self._hubs.context.commit(MarkUnchecked(some), "")

    async def renew(self, who: Identity) -> None:
        """A sign-in is the provider's approval, even if it brings no token."""
        await self._hubs.context.commit(MarkUnchecked((who,), has_signed_in=True), "")

    async def clear(self, people: Iterable[Identity]) -> None:
        for some in batched([who for who in people if self._of(who)], MAX_APPROVALS_AT_ONCE):
            await self._hubs.context.commit(ClearUnchecked(some), "")
