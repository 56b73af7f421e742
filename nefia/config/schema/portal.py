"""The keys of `kind: portal`: the web pages on which people get and manage their VPN access."""

import re
from pathlib import Path
from typing import Final, Literal
from urllib.parse import SplitResult, urlsplit

from attrs import field, frozen

from nefia.base.text import (
    PEER_NAME,
    InvalidValue,
    format_address,
    ip_of,
    is_loopback,
    parse_duration,
)
from nefia.config.schema.keys import (
    BIND_ADDRESS,
    BOOLEAN,
    PATH,
    TEXT,
    Kind,
    Pairs,
    Scalar,
    Section,
    Texts,
    described,
    duration,
    name_of,
    optional,
    setting,
    shown,
    whole_number,
)
from nefia.config.schema.service_base import LONGEST, SHORTEST, ServiceBase, kind_of

ACCOUNT = "nefia-portal"
"""The account that the package creates for the portal."""
EVERYBODY = "*"
"""In `staff`, it stands for everybody whom the provider signs in."""
DEFAULT_LIFETIME_HOURS = 90 * 24
DEFAULT_RECHECK = "1h"
UNNAMED: Final = "unnamed"
"""The `recheck` of a block that lacks the key, which `migrations.carried_over` may refuse."""
UNMATCHED = "unmatched"
"""The group of a person who matches no entry of `groups`. Without rules, it reaches nothing."""
SOCKET_NAME = "portal.sock"
"""The daemon's socket for the portal, in the state directory."""
UNIX = "unix:"
PROXY_SOCKET = f"{UNIX}/run/nefia-portal.sock"
"""The recommended `listen` behind a proxy."""
PULSE_SECONDS = 1.0
"""The pause between the process's reports that it serves."""
PULSE = b"."
OVERLOADED_PULSE = b"!"
MAX_SCOPES = 20
MAX_VALUE_CHARACTERS = 255
MAX_CLAIM_VALUES = 100
MAX_DEVICES = 100
DEFAULT_PORTS = {"http": 80, "https": 443}

_ORIGIN = re.compile(r"https?://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?/?")
_ISSUER = re.compile(r"https?://[^/?#@\s]+[^?#\s]*", re.ASCII)
_SOCKET = re.compile(UNIX + r"/[!-~]{0,105}\w", re.ASCII)  # The kernel takes 107 bytes.
# RFC 6749, section 3.3.
_SCOPE = re.compile(r"[!#-\[\]-~]{1,128}")


def _split(url: str, form: re.Pattern[str]) -> SplitResult | None:
    """Return None if the URL lacks that form. Raises InvalidValue for plain HTTP on a network."""
    try:
        parts = urlsplit(url)
        if not (url.isascii() and form.fullmatch(url)) or parts.port == 0:
            return None
    except ValueError:
        return None
    if parts.scheme == "http" and not is_loopback(parts.hostname or ""):
        raise InvalidValue(f"{shown(url)} would carry secrets in the clear; write https://")
    return parts


def _origin(raw: Scalar) -> str:
    """Return the URL as a browser writes it in `Origin`."""
    if (parts := _split(raw.lower() if isinstance(raw, str) else "", _ORIGIN)) is None:
        raise InvalidValue(
            f"{shown(raw)} is not a portal's URL; write one in ASCII and without a path, such as "
            '"https://vpn.example.com"'
        )
    host = parts.hostname or ""
    usual = DEFAULT_PORTS[parts.scheme]
    address = format_address(str(ip_of(host) or host), parts.port or usual)
    return f"{parts.scheme}://{address.removesuffix(f':{usual}')}"


def _issuer(raw: Scalar) -> str:
    """Return the URL as it is, since tokens must name exactly this issuer."""
    if not isinstance(raw, str) or _split(raw, _ISSUER) is None:
        raise InvalidValue(
            f"{shown(raw)} is not an issuer's URL; write the one that your provider gives, such as "
            '"https://id.example.com/realms/staff"'
        )
    return _value(raw)


def _directory(raw: Scalar) -> str:
    if not isinstance(raw, str) or _split(raw, _ISSUER) is None:
        raise InvalidValue(f"{shown(raw)} is not a URL; write the URL of the CA's ACME directory")
    return _value(raw)


def _listen(raw: Scalar) -> str:
    if not (isinstance(raw, str) and "/" in raw):
        return str(BIND_ADDRESS.convert(raw))
    if not _SOCKET.fullmatch(raw):
        raise InvalidValue(
            f"{shown(raw)} is not a socket's address; write {UNIX} and an absolute path of up to "
            f'107 ASCII characters without spaces, such as "{PROXY_SOCKET}"'
        )
    return raw


def _group(raw: Scalar) -> str:
    if not isinstance(raw, str) or not re.fullmatch(PEER_NAME, raw):
        raise InvalidValue(
            f"{shown(raw)} is not a group's name; write 1 to 40 letters, digits and the "
            "characters ._@- that begin with a letter or digit"
        )
    return raw


def _scope(raw: Scalar) -> str:
    if not isinstance(raw, str) or not _SCOPE.fullmatch(raw):
        raise InvalidValue(f'{shown(raw)} is not a scope; write one word, such as "groups"')
    return raw


def _value(raw: Scalar) -> str:
    text = str(TEXT.convert(raw))
    if not 0 < len(text) <= MAX_VALUE_CHARACTERS:
        raise InvalidValue(f"{shown(raw)} must have 1 to {MAX_VALUE_CHARACTERS} characters")
    return text


URL = Kind("URL", _origin)
ISSUER = Kind("URL", _issuer)
_VALUE = Kind("text", _value)
_FILE = optional(PATH, absent=None)
_VALUES = Texts(_VALUE, MAX_CLAIM_VALUES)


@frozen(kw_only=True)
class OpenIdConfig:
    """Sign-in through an OpenID Connect provider."""

    issuer: str = field(
        metadata=described(ISSUER, None, "The provider's issuer, exactly as its tokens name it.")
    )
    client_id: str = field(
        metadata=described(_VALUE, None, "The portal's client id at the provider.")
    )
    client_secret_file: Path | None = setting(
        _FILE,
        "",
        "A file with the client secret. Other users must not be able to read it. Empty: the portal "
        "is a public client.",
    )
    ca_file: Path | None = setting(
        _FILE, "", "The CA certificates of a private provider, in PEM. Empty: the system's."
    )
    scopes: tuple[str, ...] = field(
        default=(),
        metadata=described(
            Texts(Kind("scope", _scope), MAX_SCOPES),
            "",
            "The scopes to ask for besides `openid`, `profile` and `email`, such as `groups`.",
        ),
    )
    claim: str = setting(
        _VALUE,
        "groups",
        "The claim whose values `admins`, `staff` and `groups` refer to. It may be a path such as "
        "`realm_access.roles`.",
    )
    admins_claim: str = setting(
        optional(_VALUE, absent=""),
        "",
        "Another claim for `admins` alone, such as `email`. Empty: `claim`.",
    )
    admins: tuple[str, ...] = field(
        default=(),
        metadata=described(_VALUES, "", "People with one of these values administer the peers."),
    )
    staff: tuple[str, ...] = field(
        default=(),
        metadata=described(
            _VALUES,
            "",
            'People with one of these values manage their own devices. `"*"` admits everybody '
            "whom the provider signs in, and is refused for public ones such as Google.",
        ),
    )
    groups: tuple[tuple[str, str], ...] = field(
        default=(),
        metadata=described(
            Pairs(Kind("group", _group), MAX_CLAIM_VALUES),
            "",
            "Maps values of the claim to the group of a person's devices. The first entry whose "
            "value the person has applies.",
        ),
    )
    fallback_group: str = setting(
        optional(Kind("group", _group), absent=""),
        "",
        "The group of a person who matches no entry of `groups`. Empty: if there are entries, "
        f"[`{UNMATCHED}`](../guides/portal-openid.md#groups), to which access rules open nothing "
        "by default.",
    )
    devices: int = setting(
        whole_number(1, MAX_DEVICES), 3, "The maximum number of devices for one person."
    )
    lifetime: float = setting(
        duration("1m", "8760h"),
        f"{DEFAULT_LIFETIME_HOURS}h",
        "A person's device expires this long after they got it or last signed in, unless an "
        "administrator has set its expiry. A shorter lifetime also binds the existing devices, "
        "from the push on.",
    )
    recheck: float | Literal["unnamed"] | None = field(
        default=UNNAMED,
        metadata=described(
            optional(duration("10s", "168h"), absent=None),
            DEFAULT_RECHECK,
            "[Ask the provider again](../guides/portal-recheck.md), so that a blocked account or a "
            'lost group takes effect within this time. With `""`, only a sign-in asks.',
        ),
    )
    recheck_grace: float = setting(
        duration("1m", "720h"),
        "24h",
        "How long people keep their access if the provider's answer may be due to a fault.",
    )
    recheck_sign_in: float = setting(
        duration("1m", "2160h"),
        "168h",
        "With `recheck`, how long a person has to sign in again if the provider [cannot be "
        "asked](../guides/portal-recheck.md#when-somebody-cannot-be-checked) about them.",
    )


@frozen(kw_only=True)
class AcmeConfig:
    """A certificate from an ACME server, which checks the name in `url` on port 80."""

    directory: str = field(
        metadata=described(
            Kind("URL", _directory),
            None,
            "The CA's directory. Naming it accepts the CA's terms of service.",
        )
    )
    email: str = setting(
        optional(_VALUE, absent=""), "", "The contact address of a new account. Empty: none."
    )
    ca_file: Path | None = setting(
        _FILE, "", "The CA certificates of a private `directory`, in PEM. Empty: the system's."
    )
    port: int = setting(
        whole_number(1, 65_535),
        80,
        "The port on the nodes at which the CA's requests to port 80 arrive.",
    )


@frozen(kw_only=True)
class PortalConfig(ServiceBase):
    """The [portal](../guides/portal.md) of a tunnel. Its failures affect no other service."""

    is_vital = False

    is_in_development: bool = field(default=False, eq=False, repr=False)
    """This is no key. The loader sets it for the nodes of `nefia dev` (`config.confinement`)."""

    kind: str = kind_of("portal")
    start_timeout: float = setting(
        duration(SHORTEST, LONGEST),
        "2m",
        "The start has failed if the portal is not ready after this long. The default is longer "
        "than for other services, since the portal runs at a lower CPU priority.",
    )
    url: str = field(
        metadata=described(
            URL,
            None,
            "The address that people open in a browser, such as `https://vpn.example.com`. The "
            "portal answers under no other name.",
        )
    )
    listen: str = setting(
        optional(Kind("address", _listen), absent=""),
        "",
        "The `host:port` on which the leader serves the portal, or `unix:PATH` for a proxy. "
        "Without a certificate it must be such a socket, or on loopback. Empty: the port of `url`, "
        "on all addresses.",
    )
    tls_cert_file: Path | None = setting(
        _FILE,
        "",
        "The certificate for `url` in PEM, with any intermediate CA certificates. Empty: `acme`, "
        "or else plain HTTP, for a proxy on the same machine.",
    )
    tls_key_file: Path | None = setting(
        _FILE, "", "The certificate's private key in PEM. Other users must not be able to read it."
    )
    acme: AcmeConfig | None = field(
        default=None,
        metadata=described(
            Section(AcmeConfig),
            "",
            "Gets and renews the certificate by ACME, instead of `tls_cert_file` and "
            "`tls_key_file`.",
        ),
    )
    tunnel: str = setting(
        optional(name_of("a service"), absent=""),
        "",
        "The `wireguard` service whose peers the portal manages. Empty: the only one.",
    )
    user: str | None = setting(
        optional(TEXT, absent=None),
        "",
        f"The unprivileged account that the portal runs as. Empty: `{ACCOUNT}`, or the daemon's "
        "user if that is not root.",
    )
    openid: OpenIdConfig | None = field(
        default=None,
        metadata=described(
            Section(OpenIdConfig),
            "",
            "Sign-in by OpenID Connect, with which staff manage their own devices.",
        ),
    )
    maintenance: bool = setting(
        BOOLEAN,
        False,
        "Lets the portal's administrators "
        "[drain one machine at a time](../guides/portal-machines.md), while the others can serve.",
    )
    edit_access: bool = setting(
        BOOLEAN,
        False,
        "Lets the portal's administrators "
        "[change the access rules](../guides/access-policy.md#in-the-portal).",
    )

    @property
    def recheck(self) -> float | None:
        """The seconds within which the provider is asked again, or None if only sign-ins ask."""
        if self.openid is None:
            return None
        if self.openid.recheck != UNNAMED:
            return self.openid.recheck
        return parse_duration(DEFAULT_RECHECK)

    @property
    def has_tls(self) -> bool:
        return bool(self.tls_cert_file or self.acme)

    @property
    def socket_path(self) -> Path | None:
        """The path in `listen`, if that is a Unix socket."""
        return Path(self.listen.removeprefix(UNIX)) if self.listen.startswith(f"{UNIX}/") else None

    @property
    def host(self) -> str:
        """The name or IP address in `url`."""
        return urlsplit(self.url).hostname or ""

    @property
    def public_name(self) -> str:
        return self.host

    @property
    def port(self) -> int:
        """The port in `url`."""
        parts = urlsplit(self.url)
        return parts.port or DEFAULT_PORTS[parts.scheme]


@frozen(kw_only=True)
class Launch:
    """What the daemon tells the portal's process."""

    config: PortalConfig
    socket: Path
    pulses: str
    """The name of the abstract stream socket to which it reports that it serves."""
