"""Reads what a portal needs of its machine: its certificate, its client secret and its account."""

import os
import pwd
import shlex
import ssl
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from attrs import frozen

from nefia.base.errors import InvalidConfiguration, NefiaError, TLSFailed
from nefia.base.secret_files import clean_pem, text_lines
from nefia.base.text import ip_of, printable
from nefia.config.parsing.reactor_files import server_context
from nefia.config.schema.portal import ACCOUNT, PROXY_SOCKET, PortalConfig
from nefia.tls import keystore
lazy from nefia.tls.certificates import describe, parse_certificates, untrusted

MAX_SHOWN_NAMES = 5
CLOCK_TOLERANCE = timedelta(hours=1)
"""A new certificate may begin this far ahead, since its issuer has another clock."""


@frozen
class Certificate:
    """The server's own certificate in `tls_cert_file`."""

    names: tuple[str, ...]
    """Its DNS names and IP addresses."""
    not_before: datetime
    not_after: datetime

    def is_for(self, host: str) -> bool:
        """Match as browsers do: without the common name, and a wildcard for one label."""
        wildcard = "" if ip_of(host) else "*." + host.partition(".")[2]
        return host in self.names or wildcard in self.names


def read_certificate(path: Path) -> Certificate:
    """Return the server's own certificate from a chain in PEM. Raises NefiaError."""
    try:
        chain = parse_certificates(keystore.read_file(path))
        first, last = untrusted(lambda: (describe(chain[0]), describe(chain[-1])))
    except ValueError as error:
        raise TLSFailed(f"{path} holds no certificate that can be read: {error}") from None
    own = last if first.is_ca and not last.is_ca else first  # Some tools write the CA first.
    return Certificate(own.hosts, own.not_before, own.not_after)


def read_client_secret(path: Path) -> str:
    """Return the only line of the file, which is the OpenID client secret. Raises NefiaError."""
    match [line for line in text_lines(keystore.read_secret(path)) if line]:
        case [secret] if secret.isascii() and secret.isprintable():
            return secret
    raise InvalidConfiguration(f"{path} must hold only the client secret, on one line of ASCII")


def read_ca(path: Path) -> str:
    """Return the CA certificates of a provider, in PEM. Raises NefiaError."""
    content = keystore.read_file(path)
    pem = clean_pem(content).decode("ascii", "ignore")
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except OSError, ValueError:
        raise TLSFailed(f"{path} {keystore.why_not_pem(content, 'certificate')}") from None
    return pem


def find_account(config: PortalConfig) -> pwd.struct_passwd | None:
    """Return the account to change to, or None without root. Raises InvalidConfiguration.

    There is no fallback such as `nobody`, since other programs share that account.
    """
    if os.geteuid() != 0:
        if config.user is not None:
            raise InvalidConfiguration("`user` needs a daemon that runs as root; leave it out")
        return None
    name = config.user or ACCOUNT
    try:
        account = pwd.getpwnam(name)
    except KeyError:
        raise InvalidConfiguration(
            f"this machine has no account {name}; run useradd --system --user-group --home-dir "
            f"/nonexistent --shell /usr/sbin/nologin {shlex.quote(name)}"
        ) from None
    if 0 in (account.pw_uid, account.pw_gid):
        raise InvalidConfiguration(f"the account {name} has root's user or group; name another")
    return account


def require_safe_socket(path: Path) -> None:
    """Raise InvalidConfiguration if the portal could not listen there, or another user could."""
    for directory in path.parents:
        try:
            found = directory.lstat()
        except OSError as error:
            raise InvalidConfiguration(f"cannot listen on {path}: {error.strerror}") from None
        if stat.S_ISLNK(found.st_mode):
            raise InvalidConfiguration(f"{directory} is a symlink; write its target in `listen`")
        if not stat.S_ISDIR(found.st_mode):
            raise InvalidConfiguration(f"cannot listen on {path}: {directory} is not a directory")
        # In a sticky directory, others can take a free name, but replace nothing.
        is_sticky = found.st_mode & stat.S_ISVTX and directory != path.parent
        is_writable = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH) and not is_sticky
        if is_writable or found.st_uid not in (0, os.geteuid()):
            raise InvalidConfiguration(
                f"another user could take the place of {path} by changing {directory}; choose "
                f"another directory, as in {PROXY_SOCKET}"
            )
    with suppress(OSError):
        if not stat.S_ISSOCK(path.lstat().st_mode):
            raise InvalidConfiguration(f"{path} exists and is not a socket; move it away")


def require_extra() -> None:
    """Raise InvalidConfiguration unless the library for OpenID Connect is installed."""
    if find_spec("jwt") is None:
        raise InvalidConfiguration("`openid` needs an extra of nefia; install nefia[openid]")


def require_acme() -> None:
    """Raise InvalidConfiguration unless the library for ACME is installed."""
    if find_spec("acme") is None:
        raise InvalidConfiguration("`acme` needs an extra of nefia; install nefia[acme]")


def _require_fitting_certificate(config: PortalConfig) -> None:
    if server_context(config) is None or (path := config.tls_cert_file) is None:
        return
    certificate = read_certificate(path)
    if not certificate.is_for(config.host):
        names = printable(", ".join(certificate.names[:MAX_SHOWN_NAMES])) or "no name"
        raise TLSFailed(
            f"{path} is for {names}, and not for {config.host}; change `url`, or get a certificate "
            "with that subject alternative name"
        )
    if certificate.not_after <= datetime.now(UTC):
        raise TLSFailed(f"{path} has expired on {certificate.not_after:%Y-%m-%d}; renew it")
    if certificate.not_before > datetime.now(UTC) + CLOCK_TOLERANCE:
        begins = f"{certificate.not_before:%Y-%m-%d %H:%M} UTC"
        raise TLSFailed(f"{path} is valid only from {begins}; wait, or check this machine's clock")


def problems(config: PortalConfig) -> Iterator[str]:
    """Yield what keeps the portal from working on this machine. Blocks."""
    checks: list[Callable[[], object]] = [
        partial(_require_fitting_certificate, config),
        partial(find_account, config),
    ]
    if config.socket_path:
        checks.append(partial(require_safe_socket, config.socket_path))
    if (openid := config.openid) is not None:
        checks.append(require_extra)
        if openid.client_secret_file:
            checks.append(partial(read_client_secret, openid.client_secret_file))
        if openid.ca_file:
            checks.append(partial(read_ca, openid.ca_file))
    if (acme := config.acme) is not None:
        checks.append(require_acme)
        if acme.ca_file:
            checks.append(partial(read_ca, acme.ca_file))
    for check in checks:
        try:
            check()
        except NefiaError as error:
            yield error.message
