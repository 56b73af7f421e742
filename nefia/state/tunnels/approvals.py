"""Stores when the provider's approval of a person or a device begins to run out."""

from attrs import frozen

from nefia.state.commands import (
    ClearUnchecked,
    MarkUnchecked,
    RecordLifetime,
    ShortenLifetimes,
    StartLifetimes,
)
from nefia.state.records import (
    DeviceLifetime,
    Outcome,
    PeerProfile,
    Refusal,
    SweepOutcome,
    TimeOutcome,
    TunnelPeer,
    UncheckedPerson,
)
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.validation import MAX_ALL_KEYS, MAX_DEFAULTS


@frozen
class Approvals:
    tunnels: Tunnels

    def mark(self, command: MarkUnchecked, now: int) -> Outcome:
        table = self.tunnels.of(UncheckedPerson)
        new = {who for who in command.people if (who.issuer, who.subject) not in table.records}
        if len(table.records) + len(new) > MAX_ALL_KEYS:
            return Refusal("too_large", f"{MAX_ALL_KEYS} people have to sign in again already.")
        for who in command.people:
            if who in new or command.has_signed_in:
                table.store(UncheckedPerson(who, now, command.has_signed_in))
        return TimeOutcome()

    def clear(self, command: ClearUnchecked, _: int) -> Outcome:
        table = self.tunnels.of(UncheckedPerson)
        for who in command.people:
            if (who.issuer, who.subject) in table.records:
                table.remove((who.issuer, who.subject))
        return TimeOutcome()

    def start_lifetimes(self, command: StartLifetimes, now: int) -> Outcome:
        started = 0
        for key in command.public_keys:
            peer = self.tunnels.table.records.get((command.service, key))
            if peer and lacks_lifetime(peer, self.tunnels.profiles.of(command.service, key)):
                self.tunnels.set_expiry(peer, now + command.lifetime_ms, now)
                started += 1
        return SweepOutcome(started, started, None)

    def shorten_lifetimes(self, command: ShortenLifetimes, now: int) -> Outcome:
        end_ms = now + command.lifetime_ms
        for key in command.public_keys:
            peer = self.tunnels.table.records.get((command.service, key))
            if peer and outlasts(peer, self.tunnels.profiles.of(command.service, key), end_ms):
                self.tunnels.set_expiry(peer, end_ms, now)
        return TimeOutcome()

    def record_lifetime(self, command: RecordLifetime, _: int) -> Outcome:
        table = self.tunnels.of(DeviceLifetime)
        if command.lifetime.service not in table.records and len(table.records) >= MAX_DEFAULTS:
            return Refusal("too_large", f"{MAX_DEFAULTS} tunnels have had a portal.")
        table.store(command.lifetime)
        return TimeOutcome()


def lacks_lifetime(peer: TunnelPeer, profile: PeerProfile) -> bool:
    """Tell whether a device of somebody at a provider never expires, though nobody has said so."""
    return not peer.expires_ms and _follows_sign_ins(peer, profile)


def outlasts(peer: TunnelPeer, profile: PeerProfile, end_ms: int) -> bool:
    """Tell whether a device has an expiry after `end_ms` that no administrator has set."""
    return peer.expires_ms > end_ms and _follows_sign_ins(peer, profile)


def _follows_sign_ins(peer: TunnelPeer, profile: PeerProfile) -> bool:
    if peer.is_removed or peer.is_undone or profile.is_expiry_fixed:
        return False
    return profile.identity is not None and not profile.identity.is_local
