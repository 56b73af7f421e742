"""Checks of the portal's keys.

An error here keeps the daemon from starting, and an expired certificate of the portal must not take
the VPN down. So the portal's files and account are checked separately, in `parsing.portal_files`.

Each `_of_...` function yields pairs: the keys involved, separated by spaces, and a message about
the first of those keys.
"""

from collections.abc import Iterable, Iterator

from nefia.api.remarks.portal import PortalPortUnprotected
from nefia.base.text import ip_of, is_loopback, parse_address
from nefia.config.schema.keys import shown
from nefia.config.schema.portal import EVERYBODY, PROXY_SOCKET, UNNAMED, PortalConfig
from nefia.config.schema.service_base import YIELD, ServiceBase
from nefia.config.schema.top_level import Config, ServiceConfig
from nefia.config.tunnel.references import tunnel_names
from nefia.config.validation.findings import Finding, services_of_kind

FIRST_UNPRIVILEGED_PORT = 1024
PUBLIC_ISSUERS = {
    "https://accounts.google.com": (
        "write your Workspace domain, with claim: hd and admins_claim: email, or list your "
        "people's addresses, with claim: email"
    ),
    "https://gitlab.com": "write the path of your group",
    "https://login.microsoftonline.com/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0": (
        "use the issuer of your own tenant"
    ),
}
"""The providers at which anybody can make an account, each with the way to admit only your own."""


def check_portal(config: Config) -> Iterator[Finding]:
    for count, (number, portal) in enumerate(services_of_kind(config, PortalConfig)):
        found = [*_of_transport(portal), *_of_tunnel(portal, config), *_of_rest(portal, count)]
        for keys, message in found:
            yield Finding(tuple(f"services[{number}].{key}" for key in keys.split()), message)


def _of_transport(portal: PortalConfig) -> Iterator[tuple[str, str]]:
    files = "tls_cert_file tls_key_file"
    if (portal.tls_cert_file is None) != (portal.tls_key_file is None):
        missing = "tls_key_file" if portal.tls_key_file is None else "tls_cert_file"
        yield f"{missing} {files}", "is missing; TLS needs a certificate and its key"
    elif portal.acme and portal.tls_cert_file:
        yield files, "cannot be used together with acme; remove either both files or acme"
    elif portal.acme and ip_of(portal.host):
        yield "url", "has an IP address, but acme needs a DNS name; write one"
    elif portal.has_tls:
        if not portal.url.startswith("https:"):
            yield "url", "is plain HTTP, but the portal has a certificate; write https://"
        if portal.socket_path:
            yield (
                f"listen {files}",
                "is a socket for a proxy, which takes no certificate; remove either the socket or "
                "the certificate",
            )
    elif not (portal.socket_path or _is_on_loopback(portal)):
        yield (
            f"listen {files}",
            "must be on loopback or a Unix socket, since the portal has no certificate; add acme, "
            f'or tls_cert_file and tls_key_file, or write "{PROXY_SOCKET}" for a proxy',
        )


def _is_on_loopback(portal: PortalConfig) -> bool:
    is_tcp = bool(portal.listen) and not portal.socket_path
    return is_tcp and is_loopback(parse_address(portal.listen)[0])


def _of_tunnel(portal: PortalConfig, config: Config) -> Iterator[tuple[str, str]]:
    if any(type(each) is ServiceBase for each in config.services):
        return  # The section with a mistake may be the tunnel.
    names = tunnel_names(config.services)
    if not names:
        yield "tunnel", "a portal needs a service of kind wireguard; run nefia tunnel init first"
    elif portal.tunnel not in names and (portal.tunnel or len(names) > 1):
        missing = "is missing, and the portal can serve only one tunnel"
        what = f'"{portal.tunnel}" is not a tunnel' if portal.tunnel else missing
        yield "tunnel", f"{what}; write one of {', '.join(names)}"


def _of_rest(portal: PortalConfig, count: int) -> Iterator[tuple[str, str]]:
    """Check the remaining keys. `count` is the number of portals before this one in the list."""
    if count:
        yield "kind", "is a second portal; a cluster has at most one"
    if portal.on_failure == YIELD:
        yield (
            "on_failure",
            "would let a failing portal move the tunnel to another node; leave it out",
        )
    if portal.openid and not (portal.openid.admins or portal.openid.staff):
        yield (
            "openid.staff openid.admins",
            "is empty, so nobody could sign in; fill in staff or admins",
        )
    if portal.openid:
        values = {"admins": portal.openid.admins, "groups": dict(portal.openid.groups)}
        for key in (key for key in values if EVERYBODY in values[key]):
            yield f"openid.{key}", f'has "{EVERYBODY}", which works only in staff; name a value'
        cure = PUBLIC_ISSUERS.get(portal.openid.issuer)
        if cure and EVERYBODY in portal.openid.staff:
            yield (
                "openid.staff",
                f'has "{EVERYBODY}", but anybody can make an account at this provider; {cure}',
            )
        # A sign-in stores its values without the claims that they came from.
        shared = {*portal.openid.admins} & {*portal.openid.staff, *values["groups"]}
        if portal.openid.admins_claim and shared:
            yield (
                "openid.admins openid.admins_claim",
                f"has {shown(min(shared))}, which staff or groups also uses for another claim; use "
                "each value for one claim only",
            )


def unprotected_ports(services: Iterable[ServiceConfig]) -> Iterator[PortalPortUnprotected]:
    """Yield a fault for a portal whose proxy uses a port that any user can take."""
    for portal in (each for each in services if isinstance(each, PortalConfig)):
        is_proxied = portal.url.startswith("https:") and not portal.has_tls
        if is_proxied and _is_on_loopback(portal):
            _, port = parse_address(portal.listen)
            if port >= FIRST_UNPRIVILEGED_PORT:
                yield PortalPortUnprotected(portal.name, portal.listen)


def compared_recheck(portal: PortalConfig) -> dict[str, object]:
    """0.10.0 compares a missing `recheck` like an empty one, and its default under another key."""
    if portal.openid is None:
        return {}
    if portal.openid.recheck != UNNAMED:
        return {"openid.recheck by default": None}
    return {"openid.recheck": None, "openid.recheck by default": portal.recheck}


def problems(portal: PortalConfig) -> Iterator[str]:
    from nefia.config.parsing import portal_files  # It needs `ssl`.

    return (f"{portal.name}: {each}" for each in portal_files.problems(portal))
