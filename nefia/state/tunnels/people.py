"""Stores what administrators and the provider decide about people. `rule` says what follows.

Even a deleted person keeps a record, since a sign-in could otherwise bring back a leaver.
"""

from attrs import frozen
from msgspec.structs import replace

from nefia.state.commands import (
    AddGrant,
    ChangePerson,
    RemoveTunnelPeerV4,
    VouchForPerson,
)
from nefia.state.migrations.lost_defaults import keeping_from_default
from nefia.state.records import (
    MAX_FORMER_NAMES,
    Denial,
    Grant,
    Identity,
    Outcome,
    Passkey,
    Person,
    Refusal,
    TimeOutcome,
    TunnelPeer,
)
from nefia.state.tunnels import names, rule
from nefia.state.tunnels.group_sources import own_group, without_own_group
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
        person_id = identity.id

        def is_theirs(grant: Grant) -> bool:
            if identity in grant.people:
                return True
            if grant.sponsor:
                return False
            # Below feature level 5, only the text "NAME (portal ID) on NODE" tells who has made an
            # invitation. ID is the person's id after OpenID Connect, and else the sign-in's id.
            if identity.is_local:
                return grant.invited_by.startswith(f"{identity.subject} (portal ")
            return f" (portal {person_id}) on " in grant.invited_by

        grants = self.tunnels.grants.table.records.values()
        return [each for each in grants if now < each.expires_ms and is_theirs(each)]

    def invitations(self, identity: Identity, now: int) -> list[Grant]:
        """Return the open invitations that would add a device for a person, in no order."""
        opened = self.tunnels.grants.invitations_to_add(now)
        return [each for each in opened if each.holder == identity]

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
        if self.tunnels.grants.is_signed_out(command.by, now):
            return Denial("signed_out")
        old = self.tunnels.person(command.identity)
        if objection := self._objection(old, command):
            return objection
        new = changed(old, command, now)
        if refusal := self._store(deleted(new, now) if command.deletes else new):
            return refusal
        if command.drops_own_groups and command.group:
            self.drop_own_groups(command.identity, now)
        if command.is_suspended:
            self.end_grants(command.identity, now)
        if command.deletes:
            self.end_grants(command.identity, now)
        if command.new_name:
            self._relabel(command.identity, old.name or command.name, command.new_name)
        if command.removes_devices or command.deletes:
            self._remove_devices(command.identity, now)
        return TimeOutcome()

    def drop_own_groups(self, identity: Identity, now: int) -> None:
        """A router keeps its own group, since no claims would take the place of the person's."""
        for peer in self.devices(identity):
            profile = self.tunnels.profiles.of(peer.service, peer.public_key)
            if own_group(profile) and not rule.is_routed(peer):
                self.tunnels.profiles.put(without_own_group(profile))
        for invitation in self.invitations(identity, now):
            if invitation.group:
                self.tunnels.grants.replace(replace(invitation, group=""))

    def _remove_devices(self, identity: Identity, now: int) -> None:
        """This includes those that a restore of an older release has undone."""
        peers = self.tunnels.table.records
        undone = [peers[place] for place in self.tunnels.profiles.undone_of(identity)]
        for peer in [*self.devices(identity), *undone]:
            self.tunnels.remove(RemoveTunnelPeerV4(peer.service, peer.name, peer.public_key), now)

    def _objection(self, person: Person, command: ChangePerson) -> Denial | None:
        if command.deletes and self.devices(person.identity):
            return Denial("has_devices")
        if command.new_name and len(person.former_names) >= MAX_FORMER_NAMES:
            return Denial("often_renamed")  # To forget a name would admit a leaver under it.
        return None

    def _relabel(self, identity: Identity, old_name: str, new_name: str) -> None:
        for peer in self.devices(identity):
            profile = self.tunnels.profiles.of(peer.service, peer.public_key)
            if profile.owner == old_name:
                self.tunnels.profiles.put(replace(profile, owner=new_name))

    def end_grants(self, identity: Identity, now: int) -> None:
        for grant in self.grants(identity, now):
            self.tunnels.grants.remove(grant.hash)
        for passkey in self.passkeys(identity):
            self.tunnels.of(Passkey).remove(passkey.id)

    def vouch(self, command: VouchForPerson, now: int) -> Outcome:
        """Store the provider's answer about a person. A `group` of None refuses the person."""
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
        with keeping_from_default(self.tunnels, person.identity):
            self.tunnels.put_person(person)
        return None


def vouched(old: Person, command: VouchForPerson) -> Person:
    new = old
    if command.keeps_names:
        new = names.renamed_by_provider(old, command.name)
    elif not old.former_names:
        new = replace(old, name=command.name)
    if command.group is None:
        return replace(new, is_refused=True)
    admitted = replace(new, is_refused=False)
    return replace(admitted, claimed_group=command.group, is_unmapped=command.is_unmapped)


def changed(old: Person, command: ChangePerson, now: int) -> Person:
    """Return the person after an administrator's change. What the command leaves out stays."""
    if old.is_forgotten:
        old = Person(old.issuer, old.subject)
    new = replace(old, name=old.name or command.name)
    if command.new_name not in ("", new.name):
        new = names.renamed(new, command.new_name, pins=True)
    if "group" in command.unset:
        new = replace(new, group="")
    elif command.group:
        new = replace(new, group=command.group)
    if "expires" in command.unset:
        new = replace(new, expires_ms=0)
    elif command.lifetime_ms:
        new = replace(new, expires_ms=now + command.lifetime_ms)
    if "device_limit" in command.unset:
        new = replace(new, device_limit=None)
    elif command.device_limit is not None:
        new = replace(new, device_limit=command.device_limit)
    if command.is_suspended is not None:
        new = replace(new, is_suspended=command.is_suspended)
    if not new.is_suspended:
        new = replace(new, is_deleted=False)
    return new


def deleted(person: Person, now: int) -> Person:
    """Return what stays of a person who is deleted.

    An active guest, such as a name with a typo, is forgotten. Anybody else stays suspended: a
    leaver must not come back with the next list, nor an employee with the next sign-in.
    """
    if person.identity.is_local and rule.standing(person, now) == "active":
        return Person(person.issuer, person.subject, person.subject, is_deleted=True)
    return replace(person, is_suspended=True, is_deleted=True)
