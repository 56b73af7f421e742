"""The actions by which certificates are issued and renewed, and the CA is replaced."""

from __future__ import annotations

from msgspec import Struct


class Progress(Struct, frozen=True):
    """What a member has loaded. A CA is named by the SHA-256 of its key."""

    trusted: list[str]
    """The CAs in its `tls_ca_file`."""
    issuer: str
    """The CA of its certificate, or "" if that is not nefia's own."""


class Report(Struct, frozen=True):
    certificate: str
    """The member's certificate in PEM."""
    progress: Progress
    signs_for: str
    """The CA whose key it has, or ""."""
    operator_key: str
    """The public key that it has pinned, or ""."""
    obstacle: str
    """Why it could not take part in a CA rotation, or ""."""
    invited: list[str]
    """The nodes that it has invited, and whose invitations a rotation would end."""


class Reported(Struct):
    report: Report


class SurveyedMember(Struct):
    id: str
    address: str
    voter: bool
    key: str
    """The SHA-256 of the newest key that it has shown, or ""."""
    not_before: int
    """The earliest start of a certificate that no revocation covers, in Unix seconds."""
    report: Report | None
    error: str | None
    """Why there is no report."""


class Survey(Struct):
    cluster_id: str
    leader_id: str | None
    next_version: int
    """The version that a rotation would get."""
    earlier_cas: list[str]
    """The CAs that the last rotation has replaced, and its own."""
    members: list[SurveyedMember]


class Renewed(Struct):
    certificate: str
    """The new certificate in PEM."""


class Invited(Struct):
    address: str
    """Where the token is redeemed."""
    token: str
    expires_at: str
