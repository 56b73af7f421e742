"""The leader's warnings about asking the OpenID provider again."""

from __future__ import annotations

from nefia.api.remarks.remark import StatusWarning


class _AboutPeople(StatusWarning):
    people: str
    """The first of them, each with the person's id."""
    count: int
    """The number of all of them."""


class RecheckNoToken(_AboutPeople, tag="recheck_no_token"):
    """Some people have access, but no refresh token by which the provider could be asked."""

    says = (
        "the provider cannot be asked about {people}, for lack of a refresh token; have them sign "
        "in again, and if this stays, allow the portal offline access at the provider"
    )


class RecheckFailed(_AboutPeople, tag="recheck_failed"):
    """The provider gave no usable answer about some people, whose access stays as it is."""

    says = "the provider could not be asked about {people}, whose access stays as it is: {error}"
    error: str


class RecheckGrace(_AboutPeople, tag="recheck_grace"):
    """The provider refuses many people at once, or a token whose successor may have been lost."""

    says = (
        "the provider refuses {people}, perhaps by a fault, so they have a grace, of which the "
        "first ends at {until}; check its directory, and have them sign in again, or run nefia "
        "person suspend"
    )
    until: str
    """When the first grace ends."""


class RecheckOverdue(StatusWarning, tag="recheck_overdue"):
    """No round through all people has ended within `recheck`."""

    says = (
        "the provider has not been asked about everybody for {duration}; see whether the portal "
        "runs and what it logs, or raise recheck"
    )
    duration: str
    """The time since the last round, such as `1h5m`."""
