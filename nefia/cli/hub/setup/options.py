"""The options of `nefia setup` that only a hub has."""

from pathlib import Path

import click

from nefia.api.hub.tunnels import server_or_domain
from nefia.cli.hub.tunnel.options import parse_routes
from nefia.cli.hub.wg_easy_options import env_option, variables_option
from nefia.cli.list_option import list_option

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


def _routes(_: click.Context, __: click.Option, texts: tuple[str, ...]) -> tuple[str, ...] | None:
    try:
        return parse_routes(",".join(texts)) if texts else None
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


OPTIONS = (
    click.option(
        "--network",
        metavar="NETWORKS",
        help="The networks inside the tunnel. Default: 10.77.0.0/24, or the next one that is free.",
    ),
    click.option(
        "--tunnel",
        metavar="NAME",
        help="The name of the tunnel and its interface. Default: wg0, or the next free one.",
    ),
    click.option(
        "--port",
        type=click.IntRange(1, 65535),
        help="The tunnel's UDP port. Default: 51820, or the next one that is free.",
    ),
    click.option("--name", metavar="HOST", help="The public name of the hub and its portal."),
    click.option(
        "--route",
        multiple=True,
        metavar="NETWORKS",
        callback=_routes,
        help="What devices reach through the hub, or all, or none.",
    ),
    list_option("--dns", "LIST", server_or_domain, "The devices' name servers and search domains."),
    click.option(
        "--dns-upstream",
        metavar="ADDRESSES",
        help="Let the hub answer the devices' DNS, and ask these name servers. Default: none.",
    ),
    click.option(
        "--no-nat",
        is_flag=True,
        help="Let your network see each device's own address. Its router then needs a route.",
    ),
    click.option(
        "--acme", is_flag=True, help="Get the certificate by ACME, and accept the CA's terms."
    ),
    click.option("--acme-directory", metavar="URL", help="The CA, if it is not Let's Encrypt."),
    click.option("--acme-email", metavar="ADDRESS", help="A contact for that CA."),
    click.option(
        "--acme-ca", type=_FILE, metavar="FILE", help="The root of the directory's own TLS."
    ),
    click.option(
        "--cert", type=_FILE, metavar="FILE", help="Your own certificate, with its chain."
    ),
    click.option("--key", type=_FILE, metavar="FILE", help="That certificate's private key."),
    click.option(
        "--from", "source", type=_FILE, metavar="FILE", help="Take over wg-easy's hub and clients."
    ),
    env_option,
    variables_option,
    click.option("--admin", metavar="NAME", help="Who signs in first. Default: your user name."),
)
