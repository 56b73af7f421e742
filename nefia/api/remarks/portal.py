"""The warnings about the portal's process and its certificate."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, StatusWarning


class ServiceCannotStart(StatusWarning, tag="service_cannot_start"):
    """This node lacks what the portal needs at its next start. It stays eligible to lead."""

    step = (
        "run `nefia config check` on that node, and supply what it lacks before the next failover"
    )
    cause: str

    says = "a service could not start on this node: {cause}"


class PortalCertificateExpires(StatusWarning, tag="portal_certificate_expires"):
    """The certificate that the portal serves expires soon, or has expired."""

    step = "renew {file}, and then run `nefia config push`"
    scope = "cluster"
    service: Public[str]
    file: Public[str]
    days: int
    """The whole days that are left. It is negative once the certificate has expired."""

    def fact(self) -> str:
        when = {0: "within a day", 1: "in 1 day"}.get(self.days, f"in {self.days} days")
        what = "has expired" if self.days < 0 else f"expires {when}"
        return f"{self.service}: its certificate {what}"


class PortalHasNoCertificate(StatusWarning, tag="portal_has_no_certificate"):
    """The portal has not got its first certificate by ACME, so no browser can open it."""

    step = (
        "check that the portal's name leads to it from the internet, and run `nefia portal renew`, "
        "which shows the CA's answer"
    )
    scope = "cluster"
    lasts_seconds = 120.0  # The first order takes a while.
    service: Public[str]
    why: str
    """Why the last attempt has failed. Empty if none has."""

    def fact(self) -> str:
        return f"{self.service}: it has no certificate yet" + (f": {self.why}" if self.why else "")


class PortalCertificateNotRenewed(StatusWarning, tag="portal_certificate_not_renewed"):
    """A renewal by ACME has failed or is overdue. The portal serves its old certificate."""

    headline = "{service}: its certificate was not renewed"
    step = PortalHasNoCertificate.step
    scope = "cluster"
    says = "{service}: its certificate, which is valid until {expires_at}, was not renewed: {why}"
    service: Public[str]
    expires_at: Public[str]
    why: str


class PortalSilent(StatusWarning, tag="portal_silent"):
    """The portal's process has stopped reporting that it serves."""

    step = (
        "if it recurs after nefia has restarted the portal, read `nefia service logs {service}`, "
        "and check the leader's load and memory"
    )
    says = "{service}: it does not answer, and is restarted if that lasts for {seconds:g} s"
    service: Public[str]
    seconds: float


class PortalOverloaded(StatusWarning, tag="portal_overloaded"):
    """Within the last minute, the portal had no room for a visitor, or ended a request for one."""

    step = "look for a flood of requests, or for a slow OpenID provider. Tunnels are not affected"
    scope = "cluster"
    says = "{service}: all its connections were in use, and it has dropped requests"
    service: Public[str]


class PortalPortUnprotected(MachineFault, tag="portal_port_unprotected"):
    """The portal's proxy uses a port on loopback that any user of a standby can take."""

    says = (
        "any user of a standby can listen on {listen}, the port of {service}, and would get the "
        "visitors' cookies after a failover"
    )
    headline = "a local user can take the portal's port"
    step = (
        "write `unix:/run/nefia-portal.sock` or a port below 1024, and point the proxy there. If "
        "you trust every local user, add this code to `ignore_warnings` instead"
    )
    service: Public[str]
    listen: Public[str]
