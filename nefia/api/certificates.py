"""The actions by which certificates are issued and renewed, and the CA is replaced.

Each member describes its own certificate and keys in a `Report`. `nefia cert rotate-ca` collects
all reports in a `Survey`: first to plan the rotation, and then to see who has finished it.
"""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.action import Local

MAX_CERTIFICATE_CHARACTERS = 16 * 1024


class Progress(Struct, frozen=True):
    """The CAs that a member has loaded. Each is named by the SHA-256 of its key."""

    trusted: list[str]
    """The CAs in the member's `tls_ca_file`."""
    issuer: str
    """The CA that has issued the member's certificate, or "" if that CA is not nefia's own."""


class Report(Struct, frozen=True):
    certificate: str
    """The member's certificate in PEM."""
    progress: Progress
    """The CAs that the member has loaded."""
    signs_for: str
    """The CA whose private key the member has, or ""."""
    operator_key: str
    """The public operator key that the member has pinned, or ""."""
    obstacle: str
    """The reason why the member could not take part in a CA rotation, or ""."""
    invited: list[str]
    """The nodes that the member has invited, and whose invitations a rotation would end."""


class Reported(Struct):
    report: Report
    """This node's report."""


class SurveyedMember(Struct):
    id: str
    """The member's id."""
    address: str
    """The member's Raft address."""
    voter: bool
    """True for a voter, and false for a learner."""
    key: str
    """The SHA-256 of the newest TLS key that the member has shown, or ""."""
    not_before: int
    """The earliest start of a certificate that no revocation covers, in Unix seconds."""
    report: Report | None
    """The member's report, or null if it has not answered."""
    error: str | None
    """The reason why the member has no report."""


class Survey(Struct):
    cluster_id: str
    """The cluster's id."""
    leader_id: str | None
    """The leader's id, or null if this node knows no leader."""
    next_version: int
    """The version that the next CA rotation would get."""
    earlier_cas: list[str]
    """The CAs that the last rotation has replaced, and the CA that it has brought."""
    members: list[SurveyedMember]
    """All members."""


class Renewed(Struct):
    certificate: str
    """The new certificate in PEM."""


class Invited(Struct):
    address: str
    """The address at which the new machine redeems the token."""
    token: str
    """The token for `nefia cluster join`."""
    expires_at: str
    """The time at which the token expires."""


class CertificateReport(Local[Reported]):
    """Return this node's certificate, the CAs that it trusts, the CA whose key it has, and the
    operator key that it has pinned. Members ask one another for it."""

    action = "certificate_report"
    members_may_ask = True


class CertificateSurvey(Local[Survey]):
    """Ask all members for their `certificate_report`, as `nefia cert rotate-ca` does."""

    action = "certificate_survey"


class RenewCertificate(Local[Renewed]):
    """Return a new certificate for the same key, if the old one is due and belongs to a current,
    unrevoked member. It needs the CA key on this node. Members ask for it themselves."""

    action = "renew_certificate"
    members_may_ask = True
    certificate: Annotated[str, Meta(min_length=1, max_length=MAX_CERTIFICATE_CHARACTERS)]
    """A member's certificate in PEM."""
