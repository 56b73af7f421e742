"""Commands for invitations and sign-ins (`state.tunnels.grants`), and for what they allow."""

from typing import Annotated, TypeAlias

from nefia.api.hub.grants import MAX_PERSON_CHARACTERS, MAX_VALID_MS
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.commands.tunnels import (
    AddTunnelPeerV4,
    RemoveTunnelPeerV4,
    RotateTunnelKey,
    SetKeyDisabled,
)
from nefia.state.levels import Since
from nefia.state.records import Grant
from nefia.state.tunnels import validation
from nefia.state.validation import between, lasts, printable, text_bytes

PeerChange: TypeAlias = AddTunnelPeerV4 | RemoveTunnelPeerV4 | RotateTunnelKey | SetKeyDisabled


class AddGrant(Command, frozen=True, tag=90):
    """Store an invitation, a link or a sign-in. The state sets the times of `grant`."""

    action = "add_grant"
    level = 4

    grant: Grant
    valid_ms: int
    by: str = ""
    """The hash of the sign-in that asks, or of the link that this uses up."""
    has_one_holder: Annotated[bool, Since(12)] = False
    """The invitation's group is asked for its person, and not stored (`tunnels.holders`)."""

    def check(self) -> None:
        self.grant.check()
        printable("by", self.by)
        lasts("valid", self.valid_ms, 1, MAX_VALID_MS)


class RevokeGrants(Command, frozen=True, tag=91):
    """Revoke the invitation `who` to the tunnel `service`, or without one, links and sign-ins."""

    action = "revoke_grants"
    level = 4

    who: str
    """For links and sign-ins, an id, a person or a name. "" means all of them."""
    service: str = ""
    by: str = ""
    """The hash of the sign-in that asks."""

    def check(self) -> None:
        between("who", len(self.who), 0, MAX_PERSON_CHARACTERS)
        text_bytes("who", self.who, 4 * MAX_PERSON_CHARACTERS)
        printable("service", self.service)
        printable("by", self.by)

    @property
    def weight(self) -> int:
        return limits.MAX_PAGE_RECORDS


class AddPeerByGrant(Command, frozen=True, tag=92):
    """Add a peer with an unknown key for the holder of a sign-in, or use up an invitation."""

    action = "add_peer_by_grant"
    level = 4

    by: str
    addition: AddTunnelPeerV4
    device_limit: int = 0
    """If not 0, the peer is the person's own device, of which there may be this many."""
    names_people: Annotated[bool, Since(5)] = False
    """Record to whom an invited peer belongs, and who has admitted the peer."""

    def check(self) -> None:
        printable("by", self.by)
        self.addition.check()
        between("device_limit", self.device_limit, 0, validation.MAX_DEVICES)


class ChangePeerByGrant(Command, frozen=True, tag=93):
    """Change a peer for the holder of a sign-in, if what the leader has checked still holds.

    It also uses up an invitation that `replaces` a key. There are none below feature level 6.
    """

    action = "change_peer_by_grant"
    level = 4

    by: str
    change: PeerChange
    allowed_ips: tuple[str, ...]
    """The peer's networks as the leader saw them, or empty if the peer had no record."""
    is_staff: bool
    """The person is no administrator, and may change only their own devices, unless disabled."""
    names_people: Annotated[bool, Since(5)] = False
    """Record the administrator who makes a peer's new key, and so has seen it."""

    def check(self) -> None:
        printable("by", self.by)
        self.change.check()
        for network in self.allowed_ips:
            printable("allowed_ips", network)


class RenewDevices(Command, frozen=True, tag=94):
    """Give a new expiry and group to devices of the person who has signed in."""

    action = "renew_devices"
    level = 4

    by: str
    public_keys: tuple[str, ...]
    lifetime_ms: int
    group: str

    def check(self) -> None:
        between("public_keys", len(self.public_keys), 0, validation.MAX_DEVICES)
        for key in self.public_keys:
            printable("public_keys", key)
        printable("by", self.by)
        lasts("lifetime", self.lifetime_ms, 1, limits.MAX_LIFETIME_MS)
        validation.check_owner_and_group("", self.group)

    @property
    def weight(self) -> int:
        return max(len(self.public_keys), 1)
