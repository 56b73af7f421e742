"""Applies what the provider says of a person, at a sign-in or when it is asked again."""

from collections.abc import Collection
from typing import Literal

import structlog
from msgspec.structs import replace

from nefia.api.history import Happening, PersonChanged
from nefia.api.hub.rechecks import ProviderAnswer
from nefia.base.text import listed, printable
from nefia.config.schema.portal import OpenIdConfig
from nefia.config.tunnel.peer_names import composed
from nefia.hub.actions.grants import GrantActions
from nefia.hub.actions.regrouping import GroupChange
from nefia.hub.actions.together import commit_with_history
from nefia.hub.hubs import Hubs
from nefia.hub.peers import claims as by_claims
from nefia.hub.people.comparison import covers
from nefia.hub.people.findings import Loss
from nefia.state.commands import RevokeGrants, VouchForPerson
from nefia.state.records import Identity, PeerProfile
from nefia.state.tunnels.people import People, vouched

MAX_NAME_CHARACTERS = 100
NAMED_PEOPLE = 20

_log = structlog.get_logger()


def name_of(claimed: str) -> str:
    return printable(composed(" ".join(claimed[:MAX_NAME_CHARACTERS].split())), MAX_NAME_CHARACTERS)


class Provider:
    """Call its coroutines within `Gate.turn`, so that the provider's last word is stored last."""

    def __init__(self, hubs: Hubs, grants: GrantActions) -> None:
        self._hubs = hubs
        self._node = hubs.node
        self._grants = grants

    async def vouch(
        self, who: Identity, name: str, claims: Collection[str], admin_claims: Collection[str]
    ) -> tuple[str, ...]:
        """Apply these claims to the person's devices and sign-ins. No expiry moves.

        Return the values that the configuration names, or none for somebody who is refused.
        """
        await self._node.replica.read()
        openid = self._grants.portal()[0].openid
        if openid is None or who.issuer != openid.issuer:
            return ()
        values = by_claims.named(claims, admin_claims, openid)
        self._log_lost_role(who, values, admin_claims if openid.admins_claim else claims, openid)
        if not by_claims.admit(values, openid):
            await self.refuse(who)
            return ()
        await self.apply(who, values, openid, name_of(name))
        return values

    def _is_signed_in_as_admin(self, who: Identity, openid: OpenIdConfig) -> bool:
        sign_ins = self._node.machine.tunnels.grants.signed_in_as(who, self._hubs.now())
        return any(by_claims.administer(each.claims, openid) for each in sign_ins)

    def _log_lost_role(
        self, who: Identity, values: Collection[str], sent: Collection[str], openid: OpenIdConfig
    ) -> None:
        if self._is_signed_in_as_admin(who, openid) and not by_claims.administer(values, openid):
            claim = openid.admins_claim or openid.claim
            cause = f"no value of {claim} is in admins" if sent else f"the provider sent no {claim}"
            if claim == "email" and not sent:
                cause += " with email_verified: true"
            name = self.known_name(who)
            _log.info("admin_role_lost", name=name, person=who.id, cause=cause, values=_shown(sent))

    def loss_in(self, answer: ProviderAnswer, who: Identity) -> Loss | None:
        """Return what an answer would take from the person's devices, if anything."""
        portal, service = self._grants.portal()
        if answer.outcome == "refused":
            return Loss("refused")
        if answer.outcome != "vouched" or portal.openid is None:
            return None
        values = by_claims.named(answer.claims, answer.admin_claims, portal.openid)
        if not by_claims.admit(values, portal.openid):
            if answer.claims or answer.admin_claims:
                return Loss("not_admitted", _shown(answer.claims), answer)
            # Authelia answers so for a deleted account, and for all while its directory is down.
            return Loss("refused")
        tunnels = self._node.machine.tunnels
        person = tunnels.person(who)
        access = tunnels.access.table.records.get(service)
        if access is None or person.is_refused or person.claimed_group is None:
            return None
        group = by_claims.group_of(values, portal.openid)
        if covers(access, group, person.claimed_group):
            return None
        return Loss("lesser_group", group or "(none)", answer)

    async def apply_loss(self, who: Identity, loss: Loss) -> None:
        if loss.answer:
            await self.vouch(who, "", loss.answer.claims, loss.answer.admin_claims)
        else:
            await self.refuse(who)

    async def apply_to_sign_ins(self, who: Identity, loss: Loss) -> tuple[str, ...]:
        """Apply a loss to the person's sign-ins, and leave their devices as they are.

        A doubtful loss reaches the devices only after a grace (`Tally.holds_loss`), but an
        administrator loses the role at once. Return the claim values that the configuration names.
        """
        openid = self._grants.portal()[0].openid
        person = self._node.machine.tunnels.person(who)
        if openid is None:
            return ()
        if loss.answer is None or person.claimed_group is None:
            # There are no claims to store, or no record that would keep the devices' group.
            if self._is_signed_in_as_admin(who, openid):
                await self._grants.revoke(RevokeGrants(who.id))
            return ()
        claims = loss.answer.claims
        admin_claims = loss.answer.admin_claims
        values = by_claims.named(claims, admin_claims, openid)
        self._log_lost_role(who, values, admin_claims if openid.admins_claim else claims, openid)
        group = person.claimed_group
        await self._store(VouchForPerson(who, person.name, group, values, person.is_unmapped))
        return values

    async def apply(
        self, who: Identity, claims: tuple[str, ...], openid: OpenIdConfig, name: str = ""
    ) -> str:
        """Give an admitted person the group for these claims, and return it."""
        group = by_claims.group_of(claims, openid)
        is_unmapped = not group and not openid.groups
        name = name or self.known_name(who)
        await self._store(VouchForPerson(who, name, group, claims, is_unmapped))
        return group

    async def refuse(self, who: Identity) -> None:
        """End the person's sign-ins, and keep their devices out until the next `vouch`."""
        people = People((await self._node.replica.read()).tunnels)
        now = self._hubs.now()
        # A stranger gets no record, since anybody may have an account at the provider.
        if people.tunnels.person(who).name or people.devices(who) or people.grants(who, now):
            await self._store(VouchForPerson(who, self.known_name(who), None))

    def _devices(self, who: Identity) -> list[PeerProfile]:
        tunnels = self._node.machine.tunnels
        return [tunnels.profiles.of(p.service, p.public_key) for p in People(tunnels).devices(who)]

    def known_name(self, who: Identity) -> str:
        owners = (each.owner for each in self._devices(who) if each.owner)
        return self._node.machine.tunnels.person(who).name or next(owners, who.subject)

    def named(self, people: Collection[Identity]) -> tuple[str, int]:
        """Name the first of these people, and count all."""
        first = sorted(people, key=lambda who: who.subject)[:NAMED_PEOPLE]
        names = ", ".join(f"{self.known_name(who)} ({who.id})" for who in first)
        if more := len(people) - len(first):
            names += f" and {more} more"
        return names, len(people)

    async def _store(self, command: VouchForPerson) -> None:
        command = replace(command, keeps_names=True)
        tunnels = self._node.machine.tunnels
        old = tunnels.person(command.identity)
        new = vouched(old, command)
        sign_ins = tunnels.grants.signed_in_as(command.identity, self._hubs.now())
        if new == old and all(each.claims == command.claims for each in sign_ins):
            return
        if old.claimed_group is None:  # Only the devices know the former group.
            old_groups = {each.group for each in self._devices(old.identity)}
        else:
            old_groups = {old.claimed_group}
        change = GroupChange(self._hubs, people=[command.identity])
        trial = change.trial(command.identity)
        People(trial).vouch(command, self._hubs.now())
        history: list[Happening] = [*(await change.findings(trial)).openings]
        what: Literal["refused", "readmitted", "changed"] = "changed"
        if new.is_refused != old.is_refused:
            what = "refused" if new.is_refused else "readmitted"
        if what != "changed" or any(group != new.claimed_group for group in old_groups):
            history.insert(0, PersonChanged(new.name, new.id, what))
        await commit_with_history(self._hubs, [command], history)


def _shown(values: Collection[str]) -> str:
    return listed([printable(each) for each in values]) or "nothing"
