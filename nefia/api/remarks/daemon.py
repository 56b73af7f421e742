"""The remarks about certificates, pushes, reloads and name lookups."""

from __future__ import annotations

from datetime import datetime

from nefia.api.remarks.remark import Notice, StatusWarning
from nefia.base.text import listed


class CertificateNotYetValid(StatusWarning, tag="certificate_not_yet_valid"):
    """This node's certificate, or one above it, begins in the future."""

    subject: str

    def __str__(self) -> str:
        return f"the certificate {self.subject} is not valid yet; is this machine's clock right?"


class CertificateExpiring(StatusWarning, tag="certificate_expiring"):
    """This node's certificate, or one above it, has under 30 days and a third of its life left."""

    subject: str
    expires_at: datetime

    def __str__(self) -> str:
        when = f"{self.expires_at:%Y-%m-%d %H:%M} UTC"
        return f"the certificate {self.subject} expires soon ({when}): replace it"


class CertificateExpired(StatusWarning, tag="certificate_expired"):
    """This node's certificate, or one above it, has expired."""

    subject: str
    expires_at: datetime

    def __str__(self) -> str:
        when = f"{self.expires_at:%Y-%m-%d %H:%M} UTC"
        return f"the certificate {self.subject} has expired ({when}): no new connection can be made"


class CertificatesRefused(StatusWarning, tag="certificates_refused"):
    """The mTLS files have changed and are invalid."""

    reason: str

    def __str__(self) -> str:
        return f"{self.reason}; the previous certificates are still in use"


class RenewalFailed(StatusWarning, tag="certificate_renewal_failed"):
    """The last attempt to renew this node's certificate has failed. It is repeated."""

    reason: str

    def __str__(self) -> str:
        return f"the renewal of this node's certificate has failed: {self.reason}"


class CaKeyMissing(StatusWarning, tag="ca_key_missing"):
    """No reachable member has the CA key."""

    file: str

    def __str__(self) -> str:
        return (
            "no reachable member has the CA key, so no certificate is renewed and no node can be "
            f"invited: put {self.file} from a backup on a member, or run nefia cert rotate-ca"
        )


class RotationFailed(StatusWarning, tag="ca_rotation_failed"):
    """This node's step of a CA rotation has failed. It is repeated."""

    reason: str

    def __str__(self) -> str:
        return f"the CA rotation has failed: {self.reason}"


class RotationInProgress(StatusWarning, tag="ca_rotation_in_progress"):
    """This node has steps of a CA rotation left, and waits for nobody."""

    def __str__(self) -> str:
        return "the CA rotation is in progress, so the old CA is still trusted"


class RotationWaits(StatusWarning, tag="ca_rotation_waits"):
    """This node's next step of a CA rotation waits for other members."""

    members: list[str]
    expires_at: str | None
    """The end of this node's old certificate, if it still uses that."""

    def __str__(self) -> str:
        own = f", and this node's certificate, which expires at {self.expires_at}, is not renewed"
        return (
            f"the CA rotation waits for {', '.join(self.members)}, so the old CA is still trusted"
            f"{own if self.expires_at else ''}; if a member is gone for good, remove it"
        )


class RotationUnconfirmed(StatusWarning, tag="ca_rotation_unconfirmed"):
    """Members have become unreachable before they were seen to finish a CA rotation."""

    members: list[str]

    def __str__(self) -> str:
        return (
            f"the CA rotation is finished here, but not known to be on {', '.join(self.members)}; "
            "start each, or remove it if it is gone for good"
        )


class RotationLeftOut(StatusWarning, tag="ca_rotation_left_out"):
    """Members cannot connect, because a CA rotation has not certified them."""

    members: list[str]

    def __str__(self) -> str:
        names = ", ".join(self.members)
        return f"the CA was replaced without {names}: remove and invite each again"


class StatementRefused(StatusWarning, tag="statement_refused"):
    """This node cannot verify or record the cluster's push (`config`) or CA rotation (`ca`)."""

    kind: str
    reason: str

    def __str__(self) -> str:
        return f'the cluster\'s "{self.kind}" is not accepted here: {self.reason}'


class PushNotInstalled(StatusWarning, tag="push_not_installed"):
    """This node has failed to install the pushed configuration. It tries again."""

    version: int
    reason: str

    def __str__(self) -> str:
        return (
            f"this node starts no service, since it lacks version {self.version} of the pushed "
            f"configuration: {self.reason}"
        )


class ReloadFailed(StatusWarning, tag="reload_failed"):
    """nefia.yaml was invalid at the last reload."""

    errors: list[str]

    def __str__(self) -> str:
        first, *more = self.errors
        others = f" and {len(more)} more" if more else ""
        return (
            f"the last reload changed nothing, since nefia.yaml is invalid: {first}{others}; "
            "run nefia config check, fix the file, and reload again"
        )


class ReloadNeedsRestart(StatusWarning, tag="reload_needs_restart"):
    """The services in nefia.yaml do not suit the timeouts that are in force."""

    reason: str

    def __str__(self) -> str:
        return f"the last reload changed nothing: {self.reason}"


class RestartNeeded(StatusWarning, tag="restart_needed"):
    """Keys of nefia.yaml have changed that a reload does not apply."""

    keys: list[str]

    def __str__(self) -> str:
        return (
            f"{listed(self.keys)} changed in nefia.yaml, and will be in force once the daemon is "
            "restarted"
        )


class NameLookupFails(Notice, tag="name_lookup_fails"):
    """A member's host name is no longer resolved, so its last addresses are used."""

    host: str
    reason: str

    def __str__(self) -> str:
        return f"{self.reason}; check this node's name servers and /etc/hosts"
