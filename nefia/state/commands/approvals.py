"""Commands that keep an OpenID provider's approval of a person from lasting forever.

Somebody who has left the company must lose the VPN, even if nefia cannot ask the provider about
them. So a person about whom it cannot ask is marked as *unchecked*, and has to sign in again before
a deadline. A device can also have a *lifetime*: it expires unless its person's sign-ins renew it.
`state.tunnels.approvals` applies the commands.
"""

from typing import Annotated

from nefia.base.errors import InvalidArgument
from nefia.base.feature_levels import LEVEL_OF_0_11
from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.levels import Since
from nefia.state.records import DeviceLifetime, Identity
from nefia.state.tunnels import validation
from nefia.state.validation import between, lasts, not_empty

MAX_APPROVALS_AT_ONCE = 200
"""The most people or devices that one of these commands names."""


class MarkUnchecked(Command, frozen=True, tag=170):
    """Start the time within which these people have to sign in, unless it is running already."""

    action = "mark_unchecked"
    level = 6

    people: tuple[Identity, ...]
    has_signed_in: bool = False
    """The people have just signed in without getting a refresh token, which restarts their time."""

    def check(self) -> None:
        _check_people(self.people)

    @property
    def weight(self) -> int:
        return max(len(self.people), 1)


class ClearUnchecked(Command, frozen=True, tag=171):
    """Undo `MarkUnchecked`: the provider has answered, or the people have no access to lose."""

    action = "clear_unchecked"
    level = 6

    people: tuple[Identity, ...]

    def check(self) -> None:
        _check_people(self.people)

    @property
    def weight(self) -> int:
        return max(len(self.people), 1)


class StartLifetimes(Command, frozen=True, tag=172):
    """Give each device an expiry, if it has none and its person's sign-ins would renew it."""

    action = "start_lifetimes"
    level = 6

    service: str
    public_keys: tuple[str, ...]
    lifetime_ms: int

    def check(self) -> None:
        not_empty("service", self.service)
        between("public_keys", len(self.public_keys), 0, MAX_APPROVALS_AT_ONCE)
        for key in self.public_keys:
            validation.check_public_key(key)
        lasts("lifetime", self.lifetime_ms, 1, limits.MAX_LIFETIME_MS)

    @property
    def weight(self) -> int:
        return max(len(self.public_keys), 1)


class ShortenLifetimes(StartLifetimes, frozen=True, tag=174):
    """Bring each device's expiry forward to `lifetime_ms` from now, if sign-ins renew it."""

    action = "shorten_lifetimes"
    level = 8


class RecordLifetime(Command, frozen=True, tag=175):
    """Store the portal's `lifetime`. It changes no device."""

    action = "record_lifetime"
    level = 8

    lifetime: DeviceLifetime

    def check(self) -> None:
        self.lifetime.check()


class MovePerson(Command, frozen=True, tag=173):
    """Give a person's devices and restrictions to another identity (`state.tunnels.moves`)."""

    action = "move_person"
    level = 6
    may_differ = frozenset({"name", "keeps_names"})

    old: Identity
    new: Identity
    name: str
    """The person's name, which is used only if the person has no record yet."""
    keeps_names: Annotated[bool, Since(12)] = False
    """If False, as below feature level 12, staff may lose the names of one of their identities."""

    def check(self) -> None:
        _check_people((self.old, self.new))
        validation.check_person(self.name)
        if self.old == self.new or (self.new.is_local and not self.old.is_local):
            raise InvalidArgument("a move needs two different identities, and makes nobody a guest")

    @property
    def needed_level(self) -> int:
        return LEVEL_OF_0_11 if self.old.is_local else super().needed_level

    @property
    def weight(self) -> int:
        return limits.MAX_PAGE_RECORDS


def _check_people(people: tuple[Identity, ...]) -> None:
    between("people", len(people), 0, MAX_APPROVALS_AT_ONCE)
    for each in people:
        each.check()
