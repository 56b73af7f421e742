"""The actions of *rechecks*, which ask the OpenID provider whether each person is still admitted.

Only the portal talks to the provider. In a *round*, the daemon gives it one `Question` after
another, each with a person's refresh token, and gets a `ProviderAnswer` back.

If many people would lose access at once, for example, the provider itself may be at fault. Such a
loss is *held*: the person keeps access until `recheck_grace` ends, or an administrator confirms the
loss.
"""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Params, Read, ReadResult
from nefia.api.hub.portal import (
    MAX_CLAIM_VALUES,
    PortalRequest,
    RefreshToken,
    SmallPageLimit,
    WithSecret,
)
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Integer, Name, NextCursor

Risk: TypeAlias = Literal[
    "refused", "token_lost", "not_admitted", "lesser_group", "unchecked", "lapsed"
]
HELD_RISKS = ("refused", "token_lost", "not_admitted", "lesser_group")

_RISKS: dict[Risk, str] = {
    "refused": "The provider refuses the person.",
    "token_lost": "The person's token may have been lost, which a new sign-in repairs.",
    "not_admitted": "None of the person's claim values gives access. The provider sends: {}.",
    "lesser_group": "The person's claims give the group {}, which lacks some of their access.",
    "unchecked": "The provider cannot be asked about the person, who has to sign in again.",
    "lapsed": "The person missed the deadline to sign in, and has no access until they do.",
}


class ProviderAnswer(Params):
    """The outcome of using a person's refresh token."""

    number: Integer
    """The `number` of the question."""
    outcome: Literal["vouched", "refused", "failed", "lost"]
    """`failed` and `lost` say nothing about the person. After `lost`, the provider may have
    replaced the token."""
    refresh_token: RefreshToken = ""
    claims: Annotated[tuple[str, ...], Meta(max_length=MAX_CLAIM_VALUES)] = ()
    """The values of the configured claim."""
    admin_claims: Annotated[tuple[str, ...], Meta(max_length=MAX_CLAIM_VALUES)] = ()
    """The values of `admins_claim`."""
    cause: str = ""
    """What went wrong, for `failed` and `lost`."""


class Question(Struct):
    """A person to ask the provider about."""

    number: int
    """Identifies the question."""
    subject: str
    """The person's `sub`."""
    refresh_token: str
    """The person's refresh token."""


class NextQuestion(Struct):
    """The next step in a round of rechecks."""

    question: Question | None
    """Null once the round is over."""


class PortalRecheck(PortalRequest[NextQuestion]):
    """Give the provider's answer about one person, and get the next. If no round through all people
    is under way, one begins. An answer to any but the last question is ignored."""

    action = "portal_recheck"
    only_from_portal = True

    issuer: str
    """Where the portal will send the token, which must be the configured issuer."""
    answer: ProviderAnswer | None = None
    """The answer to the last question."""
    is_provider_down: bool = False
    """The provider did not serve its configuration when the round began."""


class PersonAtRisk(Struct, kw_only=True):
    """Somebody who is about to lose access, or has lost it for lack of a sign-in."""

    id: str
    """The person's id."""
    name: str
    """The person's name."""
    risk: Risk
    """Held losses: the provider has `refused` the token, perhaps because its successor was lost
    (`token_lost`), or the claims are `not_admitted` or give a `lesser_group`. Otherwise the person
    is `unchecked` and has to sign in, or has not done so in time (`lapsed`)."""
    detail: str
    """The claim's first values for `not_admitted`, and the new group for `lesser_group`."""
    until: str
    """The first round after this time applies the loss."""


def explained(person: PersonAtRisk) -> str:
    return _RISKS[person.risk].format(person.detail)


class RiskPage(ReadResult, kw_only=True):
    people: list[PersonAtRisk]
    """The people, those with a held loss first."""
    held: int
    """The number of held losses on all pages."""
    digest: str
    """Identifies those losses, for `recheck_confirm`."""
    issuer: str | None
    """The portal's present issuer, or null if it has none."""
    cursor: NextCursor


class Confirmed(Struct):
    """The held losses that were applied."""

    confirmed: int
    """Their number."""
    in_effect: bool
    """If false, the change is committed, but a hub is down or has not applied it yet."""


class RecheckList(Read[RiskPage]):
    """List the people whose loss of access is held, and those who have to sign in again. A new
    leader knows the held losses after its first round."""

    action = "recheck_list"

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class RecheckConfirm(Change[Confirmed]):
    """Apply all held losses now, without waiting for the end of their grace."""

    action = "recheck_confirm"

    digest: Name
    """The `digest` from `recheck_list`. If other losses are held by now, the answer is
    `conflict`."""


class PortalRechecks(WithSecret[RiskPage]):
    """Like `recheck_list`. For administrators."""

    action = "portal_rechecks"
    reads_only = True

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class PortalConfirmLosses(WithSecret[Confirmed]):
    """Like `recheck_confirm`. For administrators."""

    action = "portal_confirm_losses"

    digest: Name
    """The `digest` from `portal_rechecks`."""
