"""Previews a change of the portal's OpenID settings, and moves people to a new issuer.

A new issuer is refused while it would leave restricted people behind (`people.left_behind`).
`person_move` gives them their new identity.
"""

import shlex
from collections.abc import Iterator, Sequence
from functools import partial

from nefia.admin.actions.action import performs
from nefia.api.history import PersonChanged
from nefia.api.hub import losses
from nefia.api.hub import provider_change as api
from nefia.api.losses import require_accepted
from nefia.api.remarks import Remark
from nefia.api.remarks.rechecks import PeopleLeftBehind
from nefia.base.errors import Conflict, InvalidArgument, NotFound
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.schema.portal import PortalConfig
from nefia.hub.actions import lifetimes
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.rechecks import Rechecks
from nefia.hub.actions.regrouping import GroupChange
from nefia.hub.actions.together import commit_with_history
from nefia.hub.people import left_behind
from nefia.state.commands import MovePerson
from nefia.state.records import Identity, unless_refused
from nefia.state.tunnels.moves import move_person
from nefia.state.tunnels.people import People
from nefia.state.tunnels.rule import PersonRecords


class ProviderChange:
    def __init__(self, gate: Gate, rechecks: Rechecks) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._node = gate.hubs.node
        self._rechecks = rechecks
        self._restricted: tuple[PersonRecords, list[Identity]] = ({}, [])
        """A cache for status: the people's records, and the restricted people among them."""
        self._node.conditions.add_source(self._remarks)
        self._node.change_checks.append(self._require_people_moved)
        self._node.leader_tasks.append(partial(lifetimes.follow_lifetime, gate))

    @performs(api.LifetimePreview)
    async def lifetime_preview(self, request: api.LifetimePreview) -> api.EndingEarlier:
        """Name the devices that would expire earlier with a shorter `lifetime`."""
        await self._hubs.context.machine(request)
        nobody = api.EndingEarlier("", 0, are_bound=True)
        portal = self._gate.grants.configured()
        if portal is None:
            return nobody
        service = self._hubs.tunnel(portal.tunnel).config.name
        recorded_ms = lifetimes.recorded_lifetime_ms(self._gate, service)
        configured_ms = round(portal.openid.lifetime * 1000) if portal.openid else 0
        if request.lifetime.ms >= (recorded_ms or configured_ms):
            return nobody
        devices = await lifetimes.outlasting(self._gate, service, request.lifetime.ms)
        names = listed(sorted(each.name for each in devices))
        return api.EndingEarlier(names, len(devices), are_bound=recorded_ms is not None)

    @performs(api.ProviderPreview)
    async def provider_preview(self, request: api.ProviderPreview) -> api.LeftBehind:
        await self._hubs.context.machine(request)
        restricted = self._restricted_outside(request.issuer)
        without_token = await self._losing_tokens(request)
        named = self._gate.provider.named
        return api.LeftBehind(*named(restricted), *named(without_token))

    def _restricted_outside(self, issuer: str) -> list[Identity]:
        """Return who could shed an administrator's restriction by signing in at `issuer`."""
        records = self._node.machine.tunnels.people.records
        if self._restricted[0] is not records:
            self._restricted = records, left_behind.restricted(records)
        return [who for who in self._restricted[1] if who.issuer != issuer]

    async def _require_people_moved(
        self, running: Sequence[ServiceConfig], new: Sequence[ServiceConfig], _: object
    ) -> None:
        """Refuse a new issuer. People who were left behind earlier hold up no other change."""
        issuer = _issuer_in(new)
        if not issuer or issuer == _issuer_in(running):
            return
        if people := self._restricted_outside(issuer):
            names = self._gate.provider.named(people)[0]
            move = shlex.join(("nefia", "person", "move", people[0].issuer, issuer))
            raise Conflict(
                f"with the issuer {issuer}, the suspension or restriction of {names} would no "
                f"longer apply; first run: {move} (with --subjects if their subjects change)"
            )

    async def _losing_tokens(self, asked: api.ProviderPreview) -> set[Identity]:
        """Return the people whose refresh token is usable now, but not after the change."""
        if (openid := self._rechecks.openid) is None:
            return set()
        if asked.rechecks and (asked.issuer, asked.client_id) == (openid.issuer, openid.client_id):
            return set()
        present = await self._rechecks.tokens(openid.issuer, openid.client_id)
        checked = await present.usable_among(await self._rechecks.holders())
        if not asked.rechecks:
            return checked
        future = await self._rechecks.tokens(asked.issuer, asked.client_id)
        return checked - await future.usable_among(checked)

    @performs(api.PersonMove)
    async def person_move(self, request: api.PersonMove) -> api.Moved:
        old = Identity(request.issuer, request.subject)
        new = Identity(request.new_issuer, request.new_subject)
        if old.is_local:
            raise InvalidArgument("a guest has no issuer", hint="use nefia person merge")
        async with self._gate.turn(request):
            machine = await self._node.replica.read()
            people = People(machine.tunnels)
            is_retry = machine.remembers(request.request_id)
            is_known = people.tunnels.person(old).name or people.devices(old)
            if not (is_known or people.grants(old, self._hubs.now()) or is_retry):
                raise NotFound(
                    f"nobody has the subject {old.subject} at {old.issuer}",
                    hint="nefia person list -o wide shows both",
                )
            name = self._gate.provider.known_name(old)
            command = MovePerson(old, new, name, keeps_names=True)
            devices = [
                (it.service, it.public_key) for who in (old, new) for it in people.devices(who)
            ]
            change = GroupChange(self._hubs, devices=devices, in_same_hands=devices)
            trial = change.trial(old, new)
            outcome = move_person(trial, command, self._hubs.now())
            if not is_retry:
                unless_refused(outcome)
            regroupings, openings = await change.findings(trial)
            if request.dry_run:
                return api.Moved(new.id, in_effect=True, regroupings=regroupings)
            if not is_retry and _is_taken(people, new):
                lost = losses.of_joining(f"{name} ({old.id})", new.id)
                require_accepted(lost, request.accept)
            moved = PersonChanged(
                name, old.id, "changed", (f"id: {new.id}", f"issuer: {new.issuer}")
            )
            await commit_with_history(self._hubs, [command], [moved, *openings], request.request_id)
            return api.Moved(new.id, await self._hubs.sync_all(), regroupings)

    def _remarks(self) -> Iterator[Remark]:
        portal = self._gate.grants.configured() if self._node.leads else None
        if portal and portal.openid and (people := self._restricted_outside(portal.openid.issuer)):
            yield PeopleLeftBehind(*self._gate.provider.named(people))


def _is_taken(people: People, identity: Identity) -> bool:
    """Somebody who has moved away has left only a record that keeps them out."""
    there = people.tunnels.person(identity)
    return bool(there.name and not there.has_moved) or bool(people.devices(identity))


def _issuer_in(services: Sequence[ServiceConfig]) -> str:
    blocks = (each.openid for each in services if isinstance(each, PortalConfig))
    return next((each.issuer for each in blocks if each), "")
