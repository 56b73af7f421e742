"""`nefia portal init`: adds the portal to nefia.yaml, with a copy of its certificate."""

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import click

from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.tunnel_init import add_services
from nefia.cli.output import note, show
lazy from nefia.config import Config
lazy from nefia.config.kinds import kind_of
lazy from nefia.config.schema.portal import PROXY_SOCKET, PortalConfig
lazy from nefia.config.service_files import directory_of, is_inside
lazy from nefia.tls.keystore import read_file

NAME = "portal"
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"

_FILE = click.Path(path_type=Path)


@click.command(cls=NefiaCommand)
@click.argument("url")
@click.option(
    "--acme", is_flag=True, help="Get and renew a certificate, and accept the CA's terms for that."
)
@click.option("--acme-directory", metavar="URL", help="The CA. Default: Let's Encrypt.")
@click.option("--acme-email", metavar="ADDRESS", help="A contact address for the CA.")
@click.option("--acme-ca", type=_FILE, metavar="FILE", help="The root of a private CA's directory.")
@click.option("--cert", type=_FILE, metavar="FILE", help="The certificate for URL, with its chain.")
@click.option("--key", type=_FILE, metavar="FILE", help="The certificate's private key.")
@click.option(
    "--listen",
    metavar="ADDRESS",
    help="HOST:PORT, or unix:PATH for a proxy. Default: the port of URL, on all addresses.",
)
@click.option("--tunnel", metavar="NAME", help="The tunnel, if there are several.")
@click.option("--user", metavar="NAME", help="The account that it runs as. Default: nefia-portal.")
@pass_setup
def init(setup: Setup, /, url: str, cert: Path | None, key: Path | None, **keys: Any) -> None:
    """Set up the portal at URL, such as https://vpn.example.com.

    Give --acme, or --cert and --key, or --listen for a proxy that has the certificate. Files are
    copied beside nefia.yaml, from where they reach the other members. No file is overwritten.
    """
    if (cert is None) != (key is None):
        raise click.UsageError(f"{'--key' if cert else '--cert'} is missing.")
    acme = keys.pop("acme")
    directory = keys.pop("acme_directory")
    email = keys.pop("acme_email")
    ca = keys.pop("acme_ca")
    if not acme and (directory or email or ca):
        raise click.UsageError("--acme is missing.")
    if not (acme or cert or keys["listen"]):
        raise InvalidArgument(
            "the portal needs a certificate, or a proxy that has one",
            hint=f"give --acme, or --cert and --key, or --listen {PROXY_SOCKET}",
        )
    config = setup.load()
    assert config.path is not None
    for each in config.services:
        if isinstance(each, PortalConfig) or each.name == NAME:
            raise Conflict(f"the service {each.name} exists already", hint=f"edit {config.path}")
    files: dict[Path, bytes] = {}
    originals: dict[Path, Path] = {}

    def copied(given: Path, copy: str) -> str:
        """Return the path for nefia.yaml. A file that has to be copied is added to `files`."""
        path = given.absolute() if is_inside(config, given) else directory_of(config) / copy
        if path != given.absolute():
            if os.path.lexists(path):
                raise Conflict(f"{path} exists already", hint="remove it, or name that file")
            files[path] = read_file(given)
            originals[path] = given
        return str(path)

    section: dict[str, Any] = {"name": NAME, "kind": "portal", "url": url}
    section |= {name: value for name, value in keys.items() if value}
    if cert and key:
        section["tls_cert_file"] = copied(cert, "portal-cert.pem")
        section["tls_key_file"] = copied(key, "portal-key.pem")
    if acme:
        ca_file = ca and copied(ca, "portal-acme-ca.pem")
        block = {"directory": directory or LETS_ENCRYPT, "email": email, "ca_file": ca_file}
        section["acme"] = {name: value for name, value in block.items() if value}
    check = partial(_require_working, originals)
    portal = add_services(setup, config.path, [section], files, check).services[-1]
    assert isinstance(portal, PortalConfig)
    show(
        {"url": portal.url, "files": [*files], "config": config.path, "services": [NAME]},
        *(f"Wrote {path}." for path in files),
        f"Added {NAME} to {config.path}.",
    )
    note(
        f"Next: point {portal.host} at the hub's virtual IP, {_how_to_expose(portal, acme=acme)}, "
        "and run nefia config push, or reload a single node. Then nefia portal login NAME signs "
        "you in."
    )


def _how_to_expose(portal: PortalConfig, *, acme: bool) -> str:
    if not portal.has_tls:
        return f"have a proxy on each node pass it to {portal.listen}"
    port = portal.listen.rpartition(":")[2] if portal.listen else portal.port
    return f"open TCP port {port} and port 80" if acme else f"open TCP port {port}"


def _require_working(originals: Mapping[Path, Path], config: Config) -> None:
    """The error names the originals, since their copies are removed again."""
    if found := "; ".join(kind_of(config.services[-1]).problems()):
        for copy, original in originals.items():
            found = found.replace(str(copy), str(original))
        raise InvalidConfiguration(found)
