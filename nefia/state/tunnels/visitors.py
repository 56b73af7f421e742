"""What the holder of an invitation or a sign-in may do to peers.

The leader has checked each request already, against what only it knows: the configuration and the
tunnels' files. These rules are those that an earlier entry could have broken since then.
"""

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub.portal import Reason
from nefia.base.errors import Conflict, TooLarge
from nefia.state.commands import (
    AddPeerByGrant,
    AddTunnelPeerV4,
    ChangePeerByGrant,
    RemoveTunnelPeerV4,
    RenewDevices,
    RotateTunnelKey,
    SetKeyDisabled,
)
from nefia.state.limits import DAY_MS
from nefia.state.migrations.lost_defaults import as_replacement, keeping_from_default
from nefia.state.records import (
    Denial,
    Grant,
    GrantKind,
    Outcome,
    PeerProfile,
    Refusal,
    TimeOutcome,
    TunnelOutcome,
    TunnelPeer,
)
from nefia.state.tunnels import holders
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People

USED_INVITATION_MS = DAY_MS
"""How long the holder of a used invitation can ask whether the device has connected."""
MAX_RETIRED_PER_DAY = 10
"""A person who has retired this many keys within a day gets no new one. Each is stored forever, and
a removed device uses up an address."""


@frozen
class Visitors:
    tunnels: Tunnels

    def devices(self, grant: Grant) -> list[TunnelPeer]:
        """Return the peers that the person has made and that are not removed, by name."""
        peers = [each for each in self._ever_made(grant) if not each.is_removed]
        return sorted(peers, key=lambda each: (each.name, each.public_key))

    def _ever_made(self, grant: Grant) -> list[TunnelPeer]:
        keys = self.tunnels.profiles.made_by(grant.service, grant.identity)
        places = [(grant.service, key) for key in keys]
        return [self.tunnels.table.records[at] for at in places if at in self.tunnels.table.records]

    def cannot_add(self, grant: Grant, limit: int, now: int) -> Reason | None:
        """Return why a person who has signed in may not add a device of their own, or None.

        `limit` is the portal's limit for this tunnel. A limit that an administrator gave the person
        replaces it, and counts the devices in all tunnels.
        """
        devices = self.devices(grant)
        if any(each.public_key in self.tunnels.disabled.records for each in devices):
            return "disabled"  # Otherwise a new device could stand in for the disabled device.
        if self.tunnels.person(grant.holder).device_limit is None:
            has_room = len(devices) < limit
        else:
            has_room = People(self.tunnels).has_room(grant.holder)
        if not has_room:
            return "limit"
        return self.cannot_make_key(grant, now)

    def cannot_make_key(self, grant: Grant, now: int) -> Reason | None:
        retired = [peer for peer in self._ever_made(grant) if peer.is_removed]
        profiles = [self.tunnels.profiles.of(peer.service, peer.public_key) for peer in retired]
        within_a_day = [profile for profile in profiles if now - profile.removed_ms < DAY_MS]
        if len(within_a_day) >= MAX_RETIRED_PER_DAY:
            return "too_often"
        return None

    def added_before(self, grant: Grant, name: str, key: str, *, is_own: bool) -> TunnelPeer | None:
        """Return the peer that an earlier attempt of this addition has made."""
        peer = self.tunnels.table.records.get((grant.service, key))
        if peer is None or peer.is_removed or peer.is_undone:
            return None
        if grant.kind is not GrantKind.SIGN_IN:
            return peer if grant.public_key == key else None
        if peer.name != name:
            return None
        if is_own:
            return peer if peer in self.devices(grant) else None
        return peer

    def add(self, command: AddPeerByGrant, now: int) -> Outcome:
        """Add a person's own device, an invited device, or a peer that an administrator enters."""
        tunnels = self.tunnels
        addition = command.addition
        is_own = command.device_limit != 0
        kinds = GrantKind.INVITATION, GrantKind.USED_INVITATION, GrantKind.SIGN_IN
        grant = tunnels.grants.get(command.by, now, *kinds)
        key = addition.public_key
        if grant is None or grant.service != addition.service or grant.replaces:
            return Denial("signed_out")
        if peer := self.added_before(grant, addition.name, key, is_own=is_own):
            return TunnelOutcome(peer, changed=False)
        if grant.kind is GrantKind.USED_INVITATION:
            return Denial("used")
        if tunnels.knows(key):
            return Denial("key_known")
        if is_own and (reason := self.cannot_add(grant, command.device_limit, now)):
            return Denial(reason)
        is_invited = grant.kind is GrantKind.INVITATION
        if is_invited and command.names_people and not People(tunnels).has_room(grant.holder):
            return Denial("no_room")
        if tunnels.has_active(addition.service, addition.name, now):
            return Denial("name_taken")
        outcome = tunnels.add(addition, now)
        if isinstance(outcome, Refusal):
            return _explained(outcome, "no_address")
        profile = tunnels.profiles.of(grant.service, key)
        if is_own:
            profile = replace(profile, identity=grant.identity)
        elif command.names_people:
            profile = _admitted(profile, grant)
        with keeping_from_default(tunnels, profile.identity):
            tunnels.profiles.put(as_replacement(tunnels, profile))
        if is_invited:
            self._use_up(grant, key, now)
        return outcome

    def _use_up(self, invitation: Grant, key: str, now: int) -> None:
        used = Grant(
            hash=invitation.hash,
            kind=GrantKind.USED_INVITATION,
            service=invitation.service,
            name=invitation.name,
            created_ms=now,
            expires_ms=now + USED_INVITATION_MS,
            public_key=key,
            invitee=invitation.invitee,
            sponsor=invitation.sponsor,
            replaces=invitation.replaces,
            origin=invitation.origin,
        )
        self.tunnels.grants.replace(used)

    def _replace_key(self, link: Grant, command: ChangePeerByGrant, now: int) -> Outcome:
        """Use up a link for a new file. It allows nothing but a new key for its one peer."""
        change = command.change
        if not isinstance(change, RotateTunnelKey):
            return Denial("not_allowed")
        if (change.service, change.old_key) != (link.service, link.replaces):
            return Denial("not_allowed")
        if not People(self.tunnels).has_device_of(link):
            return Denial("bad_link")
        if reason := self._objection(link, command, now):
            return Denial(reason)
        outcome = self.tunnels.rotate(change, now)
        if isinstance(outcome, TunnelOutcome):
            self._use_up(link, change.public_key, now)
            if link.sponsor:  # They have seen the link, and may have used it themselves.
                profile = self.tunnels.profiles.of(change.service, change.public_key)
                self.tunnels.profiles.put(replace(profile, admitted_by=link.sponsor))
        return _explained(outcome, "name_taken")

    def change(self, command: ChangePeerByGrant, now: int) -> Outcome:
        link = self.tunnels.grants.get(command.by, now, GrantKind.INVITATION)
        if link and link.replaces:
            return self._replace_key(link, command, now)
        grant = self.tunnels.grants.get(command.by, now, GrantKind.SIGN_IN)
        change = command.change
        if grant is None:
            return Denial("signed_out")
        if reason := self._objection(grant, command, now):
            return Denial(reason)
        match change:
            case AddTunnelPeerV4():
                try:
                    return _explained(holders.add_peer(self.tunnels, change, now), "name_taken")
                except Conflict, TooLarge:
                    return Denial("bound")
            case RotateTunnelKey():
                outcome = self.tunnels.rotate(change, now)
                profiles = self.tunnels.profiles
                if command.names_people and isinstance(outcome, TunnelOutcome):
                    profiles.put(_admitted(profiles.of(change.service, change.public_key), grant))
                return _explained(outcome, "name_taken")
            case RemoveTunnelPeerV4():
                return self.tunnels.remove(change, now)
            case SetKeyDisabled():
                return self.tunnels.set_disabled(change, now)

    def _objection(self, grant: Grant, command: ChangePeerByGrant, now: int) -> Reason | None:
        """Return why the holder of `grant` may not make this change to a peer, or None."""
        change = command.change
        key = change.old_key if isinstance(change, RotateTunnelKey) else change.public_key
        peer = self.tunnels.table.records.get((grant.service, key))
        if peer and peer.is_removed:
            return "no_such_peer"
        if command.is_staff and peer not in self.devices(grant):
            return "no_such_peer"  # Staff must not learn which other peers exist.
        if (peer.allowed_ips if peer else ()) != command.allowed_ips:
            return "routed"  # The peer may have got a network since the leader's check.
        if command.is_staff and key in self.tunnels.disabled.records:
            return "disabled"
        if not isinstance(change, RotateTunnelKey):
            return None
        if self.tunnels.knows(change.public_key):
            return "key_known"
        return self.cannot_make_key(grant, now) if command.is_staff else None

    def renew(self, command: RenewDevices, now: int) -> Outcome:
        """Renew the devices, except for what an administrator has set. A disabled key stays so."""
        grant = self.tunnels.grants.get(command.by, now, GrantKind.SIGN_IN)
        if grant is None:
            return Denial("signed_out")
        for peer in self.devices(grant):
            if peer.public_key not in command.public_keys:
                continue
            profile = self.tunnels.profiles.of(peer.service, peer.public_key)
            if not profile.is_group_fixed:
                self.tunnels.profiles.put(replace(profile, group=command.group))
            if not profile.is_expiry_fixed:
                self.tunnels.set_expiry(peer, now + command.lifetime_ms, now)
        return TimeOutcome()


def _admitted(profile: PeerProfile, grant: Grant) -> PeerProfile:
    """Return the profile of a peer that an administrator's sign-in or invitation has let in."""
    if grant.kind is GrantKind.SIGN_IN:
        return replace(profile, admitted_by=grant.holder)
    return replace(
        profile,
        identity=grant.holder,
        admitted_by=grant.sponsor,
        is_group_fixed=bool(grant.group),
        is_expiry_fixed=bool(grant.lifetime_ms) or grant.never_expires,
    )


def _explained(outcome: Outcome, conflict: Reason) -> Outcome:
    """Turn a refusal into a bare reason, since its text may name other people's peers.

    `conflict` is the reason for the only conflict that the caller has not ruled out.
    """
    if isinstance(outcome, Refusal) and outcome.code in ("conflict", "too_large"):
        return Denial(conflict if outcome.code == "conflict" else "full")
    return outcome
