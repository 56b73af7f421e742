"""Stores what administrators and the provider decide about people. `rule` says what follows.

A record is never deleted, since a restore could otherwise bring back a leaver's devices unbound.
"""

from __future__ import annotations

from attrs import frozen
from msgspec.structs import replace

from nefia.state.commands import (
    AddGrant,
    AssignDevice,
    ChangePerson,
    RemoveTunnelPeerV4,
    VouchForPerson,
)
from nefia.state.records import (
    Denial,
    Grant,
    GrantKind,
    Identity,
    Outcome,
    Passkey,
    Person,
    Refusal,
    TimeOutcome,
    TunnelPeer,
)
from nefia.state.tunnels import rule
from nefia.state.tunnels.group_sources import handed_over, handed_over_with_copy
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.validation import MAX_ALL_KEYS, MAX_DEVICES

MAX_PEOPLE = 50_000
"""Beyond this, only those who have a device get a record, so that they can still be suspended."""


@frozen
class People:
    tunnels: Tunnels

    def devices(self, identity: Identity) -> list[TunnelPeer]:
        """Return a person's peers in all tunnels, except removed ones, by name."""
        peers = (each for each in self.tunnels.owned_by(identity) if not each.is_removed)
        return sorted(peers, key=lambda each: (each.name, each.service, each.public_key))

    def grants(self, identity: Identity, now: int) -> list[Grant]:
        """Return a person's sign-ins and links, and the invitations to and by them, in no order."""
        # Below feature level 5, only this text tells who has made an invitation.
        own = f"{identity.subject} (portal " if identity.is_local else ""
        mark = f" (portal {identity.id}) on "

        def is_theirs(grant: Grant) -> bool:
            by = "" if grant.sponsor else grant.invited_by
            return identity in grant.people or (by.startswith(own) if own else mark in by)

        grants = self.tunnels.grants.table.records.values()
        return [each for each in grants if now < each.expires_ms and is_theirs(each)]

    def passkeys(self, identity: Identity) -> list[Passkey]:
        return [it for it in self.tunnels.of(Passkey).records.values() if it.holder == identity]

    def has_room(self, identity: Identity) -> bool:
        """Tell whether the person may get one more device."""
        limit = rule.device_limit(self.tunnels.person(identity), MAX_DEVICES)
        return len(self.devices(identity)) < limit

    def add_grant(self, command: AddGrant, now: int) -> Outcome:
        if command.grant.replaces and not self.has_device_of(command.grant):
            return Denial("no_such_peer")
        if rule.counts(command.grant, self.tunnels.people.records, now):
            return self.tunnels.grants.add(command, now)
        return Denial("suspended")

    def has_device_of(self, link: Grant) -> bool:
        """Tell whether the peer that a link replaces still has that key and that person."""
        place = link.service, link.replaces
        peer = self.tunnels.table.records.get(place)  # Only the tunnel's file may have it.
        is_removed = peer is not None and peer.is_removed
        return not is_removed and self.tunnels.profiles.of(*place).identity == link.invitee

    def change(self, command: ChangePerson, now: int) -> Outcome:
        if command.by and not self.tunnels.grants.get(command.by, now, GrantKind.SIGN_IN):
            return Denial("signed_out")
        if refusal := self._store(changed(self.tunnels.person(command.identity), command, now)):
            return refusal
        if command.is_suspended:
            self._end_grants(command.identity, now)
        for peer in self.devices(command.identity) if command.removes_devices else ():
            self.tunnels.remove(RemoveTunnelPeerV4(peer.service, peer.name, peer.public_key), now)
        return TimeOutcome()

    def _end_grants(self, identity: Identity, now: int) -> None:
        for grant in self.grants(identity, now):
            self.tunnels.grants.remove(grant.hash)
        for passkey in self.passkeys(identity):
            self.tunnels.of(Passkey).remove(passkey.id)

    def vouch(self, command: VouchForPerson, now: int) -> Outcome:
        grants = self.tunnels.grants
        for sign_in in grants.signed_in_as(command.identity, now):
            if command.group is None:
                grants.remove(sign_in.hash)
            else:
                grants.replace(replace(sign_in, claims=command.claims))
        return self._store(vouched(self.tunnels.person(command.identity), command)) or TimeOutcome()

    def _store(self, person: Person) -> Refusal | None:
        known = self.tunnels.people.records
        is_new = (person.issuer, person.subject) not in known
        most = MAX_ALL_KEYS if self.devices(person.identity) else MAX_PEOPLE
        if is_new and len(known) >= most:
            return Refusal("too_large", f"The cluster knows {most} people already.")
        self.tunnels.put_person(person)
        return None

    def assign(self, command: AssignDevice, now: int) -> Outcome:
        """The device keeps its own group and expiry. What it lacks follows the person."""
        tunnels, identity = self.tunnels, command.identity
        by = tunnels.grants.get(command.by, now, GrantKind.SIGN_IN)
        if command.by and by is None:
            return Denial("signed_out")
        peer = tunnels.table.records.get((command.service, command.public_key))
        if peer is None or peer.is_removed or peer.is_undone:
            return Denial("no_such_peer")
        old = tunnels.profiles.of(peer.service, peer.public_key)
        if old.identity == identity:
            return TimeOutcome()
        if identity and not self.has_room(identity):
            return Denial("no_room")
        hand_over = handed_over if command.copies_nothing else handed_over_with_copy
        new = hand_over(peer, old, identity, tunnels.people.records)
        admitted_by = old.admitted_by
        if not command.is_same_human:
            admitted_by = admitted_by or old.identity or (by.holder if by else None)
        tunnels.profiles.put(replace(new, admitted_by=admitted_by))
        tunnels.grants.end_replacement(peer.service, peer.public_key)
        return TimeOutcome()


def vouched(old: Person, command: VouchForPerson) -> Person:
    if command.group is None:
        return replace(old, name=command.name, is_refused=True)
    admitted = replace(old, name=command.name, is_refused=False)
    return replace(admitted, claimed_group=command.group, is_unmapped=command.is_unmapped)


def changed(old: Person, command: ChangePerson, now: int) -> Person:
    expires_ms = now + command.lifetime_ms if command.lifetime_ms else old.expires_ms
    limit = old.device_limit if command.device_limit is None else command.device_limit
    return replace(
        old,
        name=old.name or command.name,
        group="" if "group" in command.unset else command.group or old.group,
        expires_ms=0 if "expires" in command.unset else expires_ms,
        device_limit=None if "device_limit" in command.unset else limit,
        is_suspended=old.is_suspended if command.is_suspended is None else command.is_suspended,
    )
