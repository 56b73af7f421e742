"""The actions on people, for operators and for the portal's administrators.

A *person* owns VPN devices and sign-ins, and a suspension of the person ends the access of all of
them. Staff sign in at an OpenID *provider*, whose *claims* can give them a group. A *guest* has no
provider. The `Person...` actions are for operators, and the `Portal...` actions for the portal.
"""

from typing import Annotated, Literal, Self, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Params, Read, ReadResult
from nefia.api.hub.access import DryRun, Rule, SameHands
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import MAX_PERSON_CHARACTERS, Invited, NewInvitation, PersonName
from nefia.api.hub.portal import (
    Changed,
    NewSecret,
    OnDevice,
    PortalRequest,
    Secret,
    SmallPageLimit,
    WithSecret,
    check_secret,
)
from nefia.api.hub.tunnels import OnPeer, check_change
from nefia.api.losses import Accept
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Duration, NextCursor
from nefia.base.errors import InvalidArgument

MAX_LISTED_NAMES = 1_000
MAX_DEVICE_LIMIT = 100
LOST = "(lost)"
"""Shown as the group of a device that has lost the source of its group. It is no valid name, so no
access rule can open anything to it."""

Standing: TypeAlias = Literal["active", "suspended", "refused", "expired", "deleted"]
GroupSource: TypeAlias = Literal["person", "device", "provider"]
PersonSetting: TypeAlias = Literal["group", "expires", "device_limit"]
DropGroup: TypeAlias = Annotated[
    bool,
    Meta(
        description="Delete the device's own group. Otherwise a machine's group must be that of "
        "its new person, or becomes that of a guest who has none."
    ),
]
EndKey: TypeAlias = Annotated[
    bool,
    Meta(
        description="Revoke the device's key, of which its former holder may have a copy. The "
        "device then needs a new file."
    ),
]
KeepKey: TypeAlias = Annotated[
    bool,
    Meta(
        description="Keep a machine's key, and so each copy of its file. It is refused for a "
        "device that leaves a person."
    ),
]
IsNamesake: TypeAlias = Annotated[
    bool,
    Meta(description="This is somebody else than the known people with this or a like name."),
]
ShortText: TypeAlias = Annotated[str, Meta(max_length=MAX_PERSON_CHARACTERS)]


class Person(Struct, kw_only=True):
    """Somebody who owns devices, sign-ins and invitations."""

    id: str
    """Identifies the person."""
    name: str
    """A name to show, which need not be unique."""
    issuer: str | None
    """The provider. Null for a guest, and for an administrator who signs in by a link."""
    subject: str
    """The person's `sub` there, or else the name or email address under which they were added."""
    state: Standing
    """Only an `active` person has access. A suspension comes from an administrator, and a refusal
    from the provider. A `deleted` person is suspended, and listed only on request."""
    group: str | None
    """The group that an administrator has set for all of the person's devices."""
    claimed_group: str | None
    """The group that the provider's claims gave last."""
    expires_at: str | None
    """When all of the person's access ends."""
    device_limit: int | None
    """The maximum number of devices, if an administrator has set one."""
    devices: int
    """How many the person has."""
    former_names: tuple[str, ...] = ()
    """The names that the person has had, newest last."""


class PersonDevice(Struct, kw_only=True):
    """A person's device, with what is in force for it."""

    service: str
    """Its tunnel."""
    name: str
    """The peer's name."""
    public_key: str
    """Its public key."""
    state: str
    """`active`, `disabled` or `expired`."""
    group: str | None
    """Its group, or `(lost)` if it reaches nothing until it gets one."""
    group_from: GroupSource
    """Whether that is set for the person, set for the device, or given by the claims."""
    expires_at: str | None
    """The earlier of its own expiry and the person's."""
    may_reach: tuple[Rule, ...] | None
    """What the access rules open to it while it is active. Null if its tunnel has none."""
    own_group: str | None = None
    """The group that an older release has stored for the device, whether or not it is in force."""
    needs_file: bool = False
    """The device's key is revoked, as after a loss or a handover, and it has no new one yet."""


class PersonDetail(ReadResult, kw_only=True):
    """A person, with all that they own."""

    person: Person
    """The person."""
    devices: list[PersonDevice]
    """The devices that are not removed, sorted by name."""
    sign_ins: int
    """The number of sign-ins and unused links."""
    invitations: list[str]
    """The names in the open invitations to and by the person."""
    admitted: list[str]
    """The first 1000 peers of others that the person has added, invited, assigned or given a key
    in the portal. They do not end with the person."""
    admitted_count: int
    """How many such peers there are."""
    changed: bool = False
    """The request has changed something."""
    in_effect: bool = True
    """If false, the change is committed, but a hub is down or has not applied it yet."""
    existed: bool = False
    """The request was to add a person, but has found this one, and has added nobody."""
    regrouped: tuple[str, ...] = ()
    """The names of the devices to which the request has given another group."""
    warnings: tuple[str, ...] = ()
    """Sentences on the own groups that devices lose, and on upstreams that the DNS loses."""
    regroupings: Regroupings = ()
    left_open: tuple[str, ...] = ()
    """For a suspended person, the first 1000 working peers whose owner is only a label from an
    older release, whatever that says. While there is one, the person may still have access."""
    is_left_open_elsewhere: bool = False
    """For the portal, which gets only the names of its own tunnel: another has such a peer."""
    ended_invitations: tuple[str, ...] = ()
    """The names in the invitations to and by the person that the request has ended."""
    passkeys: int = 0
    """The number of the person's passkeys."""
    admitted_keys: tuple[str, ...] = ()
    """The public keys of the `admitted` peers, in the same order."""
    left_open_keys: tuple[str, ...] = ()
    """The public keys of the peers in `left_open`, in the same order."""


class PersonPage(ReadResult):
    people: list[Person]
    """The people, sorted by name."""
    cursor: NextCursor


class PersonFilter(Params):
    search: ShortText = ""
    """Only people with this text in their name, a former name, their subject or id."""
    state: Standing | None = None
    """Only the people in this state. By default all who are not `deleted`."""
    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class Who(Params):
    who: PersonName
    """A person's `id`, or a name or subject that only one person has."""


class PersonSettings(Who):
    group: str = ""
    """The group of all of the person's devices, whatever the claims say. It deletes the groups
    that they have of their own, except a router's."""
    expires: Duration | None = None
    """How long from now until all of the person's access ends."""
    device_limit: Annotated[int, Meta(ge=0, le=MAX_DEVICE_LIMIT)] | None = None
    """The maximum number of devices. Existing devices stay, but none can be added above it."""
    unset: tuple[PersonSetting, ...] = ()
    """Settings to delete."""
    dry_run: DryRun = False

    def check(self) -> Self:
        limit = None if self.device_limit is None else str(self.device_limit)
        check_change(None, self.unset, group=self.group, expires=self.expires, device_limit=limit)
        return self


class PersonList(PersonFilter, Read[PersonPage]):
    """List the people."""

    action = "person_list"


class PersonShow(Who, Read[PersonDetail]):
    """Return a person, and what each of their devices may reach."""

    action = "person_show"


class PersonAdd(Change[PersonDetail]):
    """Add a person who has neither signed in nor been invited. One who is known by this subject or
    email address stays unchanged. A name that stands for somebody, or is alike theirs, is refused
    with `conflict`. With `is_namesake`, a new guest is added in any case."""

    action = "person_add"

    name: PersonName
    """The person's name."""
    subject: ShortText = ""
    """The person's `sub` at the portal's provider. Without it, the person has no provider."""
    is_namesake: IsNamesake = False


class PersonSet(PersonSettings, Change[PersonDetail]):
    """Change the settings that apply to all of a person's devices. What is left out keeps its
    value."""

    action = "person_set"


class PersonSuspend(Who, Change[PersonDetail]):
    """Keep a person and their devices out until `person_resume`. Their sign-ins and links end, as
    do the invitations to and by them."""

    action = "person_suspend"


class PersonResume(Who, Change[PersonDetail]):
    """End an administrator's suspension of a person, also of a deleted one."""

    action = "person_resume"


class PersonRemove(Who, Change[PersonDetail]):
    """Suspend a person, and revoke the keys of their devices permanently."""

    action = "person_remove"

    dry_run: bool = False
    """Change nothing, but list the devices whose keys would be revoked."""


class NewName(Who):
    name: PersonName
    """The person's new name."""
    is_namesake: IsNamesake = False
    keep_key: SameHands = False


class PersonRename(NewName, Change[PersonDetail]):
    """Give a person another name, which no sign-in changes. They keep their id and their access.
    While they are not active, nobody is added or invited under a former name either."""

    action = "person_rename"


class PersonDelete(Who, Change[PersonDetail]):
    """Take a person who has no devices off the list, and end their sign-ins and invitations. An
    active guest is forgotten. Anybody else stays refused under their subject and their names, until
    `person_resume`. Its losses are `invitations` and `passkeys`, if the person has any."""

    action = "person_delete"
    accept: Accept = ()


class PersonMerge(Who, Change[PersonDetail], kw_only=True):
    """Make one person of two entries for one human. The guest `who` is forgotten, and their devices
    go to `into` with their keys. The stricter limits apply, and different groups are a
    `conflict`."""

    action = "person_merge"

    into: PersonName
    """The person who stays, as in `person_show`."""
    dry_run: DryRun = False


class PersonAssign(OnPeer, kw_only=True):
    """Give a peer to a person, so that it has their group and its access ends with theirs. A peer
    that leaves a person loses its key, and needs `end_key` if it works. A machine needs `end_key`
    or `keep_key`."""

    action = "person_assign"

    who: ShortText
    """The person, as in `person_show`. If empty, the peer belongs to nobody."""
    drop_group: DropGroup = False
    end_key: EndKey = False
    dry_run: DryRun = False
    keep_key: KeepKey = False


class PortalPeople(PersonFilter, PortalRequest[PersonPage], kw_only=True):
    """Like `person_list`. For administrators."""

    action = "portal_people"
    reads_only = True

    secret: Secret


class PortalAddPerson(WithSecret[PersonDetail]):
    """Like `person_add`, for somebody without a provider. For administrators."""

    action = "portal_add_person"

    name: PersonName
    """The person's name."""
    is_namesake: IsNamesake = False


class PortalInvitePerson(NewInvitation, PortalRequest[Invited], kw_only=True):
    """Make an invitation, and first add or change its person. For administrators. Internal."""

    action = "portal_invite_person"

    secret: Secret
    new_secret: NewSecret = ""
    person: Annotated[str, Meta(max_length=MAX_PERSON_CHARACTERS)] = ""
    """Whose device it will be, as in `person_show`."""
    new_person: ShortText = ""
    """Instead of `person`, the subject of a new guest. It never selects a known person."""
    person_name: ShortText = ""
    """That guest's name. By default the subject."""
    person_group: str = ""
    """The group of all of the person's devices."""
    person_expires: Duration | None = None
    """How long from now until all of the person's access ends."""
    person_unset: tuple[Literal["group", "expires"], ...] = ()
    """Settings of the person to delete."""
    is_namesake: IsNamesake = False

    def check(self) -> Self:
        check_secret(self.new_secret)
        if bool(self.person) == bool(self.new_person):
            raise InvalidArgument('give either "person" or "new_person"')
        check_change(None, self.person_unset, group=self.person_group, expires=self.person_expires)
        return super().check()


class PortalOnPerson(Who, PortalRequest[PersonDetail], kw_only=True):
    """Administrators who change their own record get `permission`. If one of the person's devices
    is `locked`, so does every change except a suspension."""

    secret: Secret


class PortalPerson(PortalOnPerson):
    """Like `person_show`. For administrators."""

    action = "portal_person"
    reads_only = True


class PortalSetPerson(PersonSettings, PortalRequest[PersonDetail], kw_only=True):
    """Like `person_set`. For administrators."""

    action = "portal_set_person"

    secret: Secret


class PortalSuspendPerson(PortalOnPerson):
    """Like `person_suspend`. For administrators."""

    action = "portal_suspend_person"


class PortalResumePerson(PortalOnPerson):
    """Like `person_resume`. For administrators."""

    action = "portal_resume_person"


class PortalRemovePerson(PortalOnPerson):
    """Like `person_remove`. For administrators."""

    action = "portal_remove_person"


class PortalRenamePerson(NewName, PortalRequest[PersonDetail], kw_only=True):
    """Like `person_rename`. For administrators."""

    action = "portal_rename_person"

    secret: Secret


class PortalDeletePerson(PortalOnPerson):
    """Like `person_delete`. For administrators."""

    action = "portal_delete_person"


class PortalAssign(OnDevice[Changed]):
    """Like `person_assign`. For administrators."""

    action = "portal_assign"

    who: ShortText
    """The person, as in `person_show`. If empty, the peer belongs to nobody."""
    drop_group: DropGroup = False
    end_key: EndKey = False
    dry_run: DryRun = False
    keep_key: KeepKey = False
