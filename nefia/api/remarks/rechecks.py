"""The warnings about asking the OpenID provider again."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning


class _AboutPeople(StatusWarning):
    people: str
    """The first of them, each with the person's id."""
    count: int
    """The number of all of them."""


class RecheckNoToken(_AboutPeople, tag="recheck_no_token"):
    """Some people have access, but no refresh token by which the provider could be asked."""

    headline = "the provider cannot be asked about some people"
    step = (
        "have those people sign in to the portal again. If the warning stays, allow the portal "
        "offline access at the provider"
    )
    scope = "cluster"
    says = "the provider cannot be asked about {people}, for lack of a refresh token"


class RecheckFailed(_AboutPeople, tag="recheck_failed"):
    """The provider gave no usable answer about some people, whose access stays for now."""

    headline = "the provider could not be asked about some people"
    step = (
        "see the provider's answers with `nefia portal rechecks`. Check that the leader reaches "
        "the provider, and that the client's secret is valid"
    )
    scope = "cluster"
    says = "the provider could not be asked about {people}, whose access stays for now: {error}"
    error: str


class RecheckGrace(_AboutPeople, tag="recheck_grace"):
    """The provider's answers take access from many people at once, or it refuses a token whose
    successor may have been lost."""

    headline = "people are about to lose their access"
    step = (
        "see why with `nefia portal rechecks`, and repair the cause at the provider. Only if those "
        "people should lose access, run `nefia portal confirm-losses`"
    )
    scope = "cluster"
    says = (
        "the provider's answers would take access from {people}. That may be a fault, so they keep "
        "their access for a grace period, and the first such period ends at {until}"
    )
    until: Public[str]
    """When the first grace ends."""


class RecheckSignInDue(_AboutPeople, tag="recheck_sign_in_due"):
    """The provider cannot be asked about some people, who lose access unless they sign in."""

    headline = "people must sign in again to keep their access"
    step = (
        "tell them to sign in, or undo the change of the issuer, the client or the tunnel's key; "
        "`nefia portal rechecks` lists all of them"
    )
    scope = "cluster"
    says = "without a new sign-in to the portal, access ends for {people}, the first at {until}"
    until: Public[str]
    """When the first of them has to have signed in."""


class RecheckLapsed(Notice, tag="recheck_lapsed"):
    """The provider cannot be asked about some people, who have not signed in in time."""

    headline = "some people have no access until they sign in again"
    says = "access has ended for {people}, until they sign in to the portal again"
    step = "tell the people in `nefia portal rechecks` to sign in to the portal"
    people: str
    """The first of them, each with the person's id."""
    count: int
    """The number of all of them."""


class PeopleLeftBehind(_AboutPeople, tag="people_left_behind"):
    """Some people are suspended or restricted under another issuer than the portal's.

    They would sign in as new people, so the portal admits nobody new.
    """

    headline = "nobody new can sign in, since people are left at another issuer"
    step = "carry each suspension or restriction over with `nefia person move`"
    scope = "cluster"
    says = (
        "the suspension or restriction of {people} belongs to another issuer, so nobody new can "
        "sign in at the present issuer"
    )


class RecheckOverdue(StatusWarning, tag="recheck_overdue"):
    """No round through all people has ended within `recheck`."""

    step = "check that the portal runs, and read what it logs. With many people, raise `recheck`"
    scope = "cluster"
    says = "no recheck of all people has finished for {duration}"
    duration: Public[str]
    """The time since the last round, such as `1h5m`."""
