"""Commands for the people who own VPN devices. `state.tunnels.people` applies them.

Two parties decide about a person: administrators, and the OpenID provider at which the person signs
in. If an administrator asks through the portal, a command's `by` is the hash of their sign-in. The
command is refused if that sign-in has ended meanwhile.
"""

from typing import Annotated

from msgspec.structs import replace

from nefia.base.errors import InvalidArgument
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.commands.tunnels import AddTunnelPeerV4, RotateTunnelKey
from nefia.state.levels import Since
from nefia.state.records import Identity
from nefia.state.tunnels import validation
from nefia.state.validation import between, lasts, not_empty, printable


class ChangePerson(Command, frozen=True, tag=100):
    """Store an administrator's decision. What is neither given nor in `unset` is kept."""

    action = "change_person"
    level = 5
    may_differ = frozenset({"name"})

    identity: Identity
    name: str
    """The person's name, which is used only if the person has no record yet."""
    group: str = ""
    lifetime_ms: int = 0
    device_limit: int | None = None
    unset: tuple[str, ...] = ()
    is_suspended: bool | None = None
    """True also deletes the person's sign-ins, links and invitations."""
    removes_devices: bool = False
    by: str = ""
    new_name: Annotated[str, Since(11)] = ""
    deletes: Annotated[bool, Since(11)] = False
    """Take a person without devices off the list. See `state.tunnels.people.deleted`."""
    drops_own_groups: Annotated[bool, Since(12)] = False
    """With a `group`, the person's devices and invitations lose the groups of their own."""

    def check(self) -> None:
        self.identity.check()
        validation.check_person(self.name, self.new_name or self.name)
        validation.check_owner_and_group("", self.group)
        lasts("expires", self.lifetime_ms, 0, limits.MAX_LIFETIME_MS)
        between("device_limit", self.device_limit or 0, 0, validation.MAX_DEVICES)
        validation.check_unset(self.unset, ("group", "expires", "device_limit"))
        printable("by", self.by)

    @property
    def weight(self) -> int:
        return limits.MAX_PAGE_RECORDS


class VouchForPerson(Command, frozen=True, tag=101):
    """Store what the provider has said of a person. It undoes no `ChangePerson`."""

    action = "vouch_for_person"
    level = 5

    identity: Identity
    name: str
    group: str | None
    """The group that the claims give, or None if the person is refused."""
    claims: tuple[str, ...] = ()
    """The person's present claims, which replace the claims stored with their sign-ins."""
    is_unmapped: Annotated[bool, Since(6)] = False
    """See `Person.is_unmapped`."""
    keeps_names: Annotated[bool, Since(12)] = False
    """If False, as below feature level 12, a name that the person loses is forgotten."""

    def check(self) -> None:
        self.identity.check()
        validation.check_person(self.name)
        validation.check_owner_and_group("", self.group or "")
        validation.check_claims(self.claims)


class AddDeviceOfPerson(Command, frozen=True, tag=115):
    """Add a peer as a person's device. `state.tunnels.holders` has the rules."""

    action = AddTunnelPeerV4.action
    level = 12

    addition: AddTunnelPeerV4
    """Its `group` is asked for the person. The device gets neither that nor an owner label."""
    identity: Identity
    name: str
    """The person's name, which is used only for a guest who has no record yet."""

    def check(self) -> None:
        self.addition.check()
        self.identity.check()
        validation.check_person(self.name)
        if self.addition.owner:
            raise InvalidArgument("A person's device has no owner label.")

    def content(self) -> object:
        """Leave out the person and their group. A retry finds both in force, and is an update."""
        return replace(self.addition, group="").content()


class GiveDevice(Command, frozen=True, tag=116):
    """Give a peer to a person, or make it a machine. `state.tunnels.holders` has the rules."""

    action = "give_device"
    level = 12

    service: str
    public_key: str
    identity: Identity | None
    by: str = ""
    drops_group: bool = False
    """If True, the device's own group is deleted, instead of being asked for its new person."""
    placeholder_key: str = ""
    """If set, `public_key` is revoked, and the device gets this key, which nobody can use."""
    sealed_key: bytes = b""
    """The device's preshared key, sealed for `placeholder_key`."""

    def check(self) -> None:
        not_empty("service", self.service)
        validation.check_public_key(self.public_key)
        if self.identity:
            self.identity.check()
        printable("by", self.by)
        if rotation := self.rotation:
            rotation.check()

    @property
    def rotation(self) -> RotateTunnelKey | None:
        """The part of the command that ends the device's key, if it has one."""
        if not self.placeholder_key:
            return None
        return RotateTunnelKey(self.service, self.placeholder_key, self.public_key, self.sealed_key)

    @property
    def next_key(self) -> str:
        """The key that the device has afterwards."""
        return self.placeholder_key or self.public_key


class AssignDevice(Command, frozen=True, tag=102):
    """`GiveDevice` as it was below feature level 12 (`migrations.assignments`)."""

    action = "assign_device"
    level = 5
    may_differ = frozenset({"copies_nothing", "placeholder_key", "sealed_key", "drops_owner"})

    service: str
    public_key: str
    identity: Identity | None
    by: str = ""
    copies_nothing: Annotated[bool, Since(6)] = False
    """If True, the device does not keep a group that it had from its former person."""
    is_same_human: Annotated[bool, Since(6)] = False
    """True if both identities are one human, so the handover leaves nobody else with the key."""
    drops_group: Annotated[bool, Since(10)] = False
    """If True, the device loses its own group, and does not fall to the tunnel's default."""
    placeholder_key: Annotated[str, Since(10)] = ""
    """If set, `public_key` is revoked, and the device gets this key, which nobody can use."""
    sealed_key: Annotated[bytes, Since(10)] = b""
    """The device's preshared key, sealed for `placeholder_key`."""
    only_leavers_key: Annotated[bool, Since(11)] = False
    """If True, `placeholder_key` is used only if the device leaves a person, and either the
    person or the device is not active."""
    drops_owner: Annotated[bool, Since(11)] = False
    """If True, the device loses its owner label, which stands for its former person."""

    def check(self) -> None:
        not_empty("service", self.service)
        validation.check_public_key(self.public_key)
        if self.identity:
            self.identity.check()
        printable("by", self.by)
        if rotation := self.rotation:
            rotation.check()

    @property
    def rotation(self) -> RotateTunnelKey | None:
        """The part of the command that ends the device's key, if it has one."""
        if not self.placeholder_key:
            return None
        return RotateTunnelKey(self.service, self.placeholder_key, self.public_key, self.sealed_key)

    def content(self) -> object:
        """Leave out a key that the command ends, since a retry finds the device with another."""
        if self.placeholder_key:
            return Command.content(replace(self, public_key=""))
        return Command.content(self)
