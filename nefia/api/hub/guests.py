"""The action by which the portal's administrators invite a list of people."""

from typing import Annotated, Self

from msgspec import Meta, Struct

from nefia.api.action import Params
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import check_valid
from nefia.api.hub.people import IsNamesake, ShortText
from nefia.api.hub.portal import NewSecret, WithSecret, check_secret
from nefia.api.hub.tunnels import check_change
from nefia.api.values import Duration, Name
from nefia.base.errors import InvalidArgument

MAX_GUESTS = 100


class Guest(Params):
    """A row of the list."""

    name: Name
    """The name of the device. It also identifies the person."""
    person_name: ShortText = ""
    """The person's name. By default the device's."""
    group: str = ""
    """The group of all of the person's devices."""
    is_namesake: IsNamesake = False
    new_secret: NewSecret = ""


class GuestResult(Struct, kw_only=True):
    """What becomes of a row."""

    problem: str | None = None
    """Why the row is left out."""
    alike: tuple[str, ...] = ()
    """The first people who may be meant, in words. The row is left out unless `is_namesake`."""
    is_invited: bool = False
    """Its link has been made."""
    replaces_link: bool = False
    """An open invitation of this person has the device's name, and ends."""
    url: str = ""
    """The link, if `is_invited`."""


class InvitedMany(Struct, kw_only=True):
    """The preview of a list, or what was done with it."""

    results: list[GuestResult]
    """One for each guest, in the same order."""
    digest: str
    """Identifies the preview."""
    changed: bool = False
    """The links have been made. Otherwise this is a preview."""
    expires_at: str
    """When the links stop working."""
    regroupings: Regroupings = ()
    warnings: tuple[str, ...] = ()
    """Why the links or their files may not work as expected."""


class PortalInviteMany(WithSecret[InvitedMany]):
    """Add people, and invite a device for each. All that the preview has promised is one change.
    For administrators. Internal."""

    action = "portal_invite_many"

    guests: Annotated[tuple[Guest, ...], Meta(min_length=1, max_length=MAX_GUESTS)]
    """The rows."""
    valid: Duration | None = None
    """How long the links work."""
    person_expires: Duration | None = None
    """How long from now until the access of these people ends."""
    confirmed: ShortText = ""
    """The `digest` of the preview. Unless it still holds, the answer is another preview."""

    def check(self) -> Self:
        check_valid(self.valid)
        check_change(None, (), expires=self.person_expires)
        secrets = [each.new_secret for each in self.guests if each.new_secret]
        for each in secrets:
            check_secret(each)
        names = [each.name for each in self.guests]
        if len(set(names)) < len(names) or len(set(secrets)) < len(secrets):
            raise InvalidArgument("each guest needs a name and a secret of their own")
        return self
