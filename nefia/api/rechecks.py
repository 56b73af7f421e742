"""The action by which the portal asks the OpenID provider again on the daemon's behalf."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from nefia.api.action import Params
from nefia.api.portal import MAX_CLAIM_VALUES, PortalRequest, RefreshToken
from nefia.api.values import Integer


class ProviderAnswer(Params):
    """What came of a refresh."""

    number: Integer
    """That of the question."""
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
    """How a round goes on."""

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
