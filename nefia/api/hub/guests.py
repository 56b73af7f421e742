"""The action by which the portal's administrators invite a list of people."""

from typing import Annotated, Self

from msgspec import Meta, Struct

from nefia.api.action import Params
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import check_valid
from nefia.api.hub.people import IsNamesake, Person, ShortText
from nefia.api.hub.portal import NewSecret, WithSecret, check_secret
from nefia.api.hub.subjects import is_address
from nefia.api.hub.tunnels import check_change
from nefia.api.values import Duration, Name
from nefia.base.errors import InvalidArgument
from nefia.base.text import MAX_PEER_NAME_CHARACTERS

MAX_GUESTS = 100


def is_whole_address(subject: str) -> bool:
    """Tell whether a guest's subject is an email address that cannot have been cut.

    Up to 0.11.0, a list made the subject from the device's name, which has a limited length.
    """
    return is_address(subject) and len(subject) != MAX_PEER_NAME_CHARACTERS


class Guest(Params):
    """A row of the list."""

    name: Name
    """The name of the device. A namesake's device gets a number besides."""
    person_name: ShortText = ""
    """The person's name. By default the device's."""
    group: str = ""
    """The group of all of the person's devices."""
    is_namesake: IsNamesake = False
    new_secret: NewSecret = ""
    subject: ShortText = ""
    """The person's whole email address, or else their name. By default the device's name."""


class GuestResult(Struct, kw_only=True):
    """What becomes of a row."""

    problem: str | None = None
    """Why the row is left out."""
    device: str = ""
    """The name that the device gets."""
    person: str = ""
    """The id of its person."""
    known: Person | None = None
    """The guest whom the row's address selects, before the row changes them."""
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
        if len(set(secrets)) < len(secrets):
            raise InvalidArgument("each guest needs a secret of their own")
        return self
