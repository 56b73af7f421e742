"""The settings of the portal's web application.

They hold the contents of files instead of paths, since the application runs without the privileges
to open those files.
"""

from pathlib import Path
from urllib.parse import urlsplit

from attrs import field, frozen

from nefia.base.text import ip_of


@frozen(kw_only=True)
class OpenIdSettings:
    """What is needed to talk to the provider. The daemon decides what the claim's values allow."""

    issuer: str
    client_id: str
    client_secret: str | None = field(default=None, repr=False)
    """None for a public client."""
    ca: str | None = None
    """The only CA certificates to trust, in PEM, or None for the system's."""
    scopes: tuple[str, ...] = ("openid", "profile", "email")
    """All scopes to ask for."""
    claim: str = "groups"
    admins_claim: str = ""
    recheck: float | None = None


@frozen(kw_only=True)
class Settings:
    url: str
    """The portal's origin as a browser writes it: in lower case, without a default port or "/"."""
    socket: Path
    """The daemon's socket for this portal."""
    openid: OpenIdSettings | None = None

    @property
    def host(self) -> str:
        """The value that `Host` must have."""
        return self.url.partition("://")[2]

    @property
    def allows_passkeys(self) -> bool:
        """Browsers make none for an IP address."""
        return ip_of(urlsplit(self.url).hostname or "") is None

    @property
    def is_https(self) -> bool:
        """False only for a `url` on loopback. Behind a proxy, the request's scheme may differ."""
        return self.url.startswith("https:")
