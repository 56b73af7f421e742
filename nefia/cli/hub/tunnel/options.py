"""The options that several `nefia tunnel` commands share."""

import functools
import math
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time
from ipaddress import ip_network
from pathlib import Path
from typing import Any, cast, get_args

import click
from click.core import ParameterSource

from nefia.api.hub import tunnels as api
from nefia.api.hub.plain_settings import PLAIN_SETTINGS
from nefia.api.values import Duration
from nefia.cli.completion import peer_names, service_names
from nefia.cli.field_options import field_option
from nefia.cli.list_option import list_option
from nefia.cli.options import api_duration
from nefia.config.tunnel.client_routes import EVERYTHING

NEVER = "never"

service_option = field_option(
    api.TunnelShow, "service", default="", metavar="NAME", shell_complete=service_names
)
peer_argument = click.argument("name", shell_complete=peer_names)


def _all_of[F: Callable[..., Any]](*options: Callable[[F], F]) -> Callable[[F], F]:
    """Combine options. The help lists them in this order."""
    return lambda function: functools.reduce(lambda f, add: add(f), reversed(options), function)


def parse_routes(text: str) -> tuple[str, ...]:
    """Return the networks in a list, or those for "all" or "none". Raises ValueError."""
    words = {"all": EVERYTHING, "none": ()}.get(text.lower(), text.replace(",", " ").split())
    return tuple([str(ip_network(each)) for each in words])


def with_days(context: click.Context, option: click.Parameter, text: str | None) -> Duration | None:
    """Parse a duration that is usually some days long, and suggest days after a mistake."""
    try:
        return api_duration(context, option, text)
    except click.BadParameter:
        raise click.BadParameter(
            f'write a duration of up to 99999 days, such as "30d" or "12h", not "{text}"'
            + _instead_of_date(text or "")
        ) from None


def _instead_of_date(text: str) -> str:
    """Return the advice for a last day such as 2027-01-20, or nothing for other text."""
    with suppress(ValueError, OverflowError):
        end = datetime.combine(date.fromisoformat(text), time.max).astimezone()
        hours = math.ceil((end - datetime.now().astimezone()).total_seconds() / 3600)
        if hours > 0:
            return f'. For the end of that day in this time zone, write "{hours}h"'
    return ""


def not_empty(context: click.Context, option: click.Parameter, text: str | None) -> str | None:
    """Refuse an empty value, so that an unset shell variable changes nobody's access."""
    is_typed = context.get_parameter_source(str(option.name)) is ParameterSource.COMMANDLINE
    if is_typed and not text:
        can_unset = any(each.name == "unset" for each in context.command.params)
        step = f"to delete it, give --unset {option.name}" if can_unset else "leave it out for none"
        raise click.BadParameter(f"it is empty; {step}")
    return text


def period_option[F: Callable[..., Any]](name: str, meaning: str) -> Callable[[F], F]:
    """Declare an option that takes a duration or `never`, which `settings` turns into `unset`."""

    def value(context: click.Context, option: click.Parameter, text: str | None) -> object:
        return NEVER if text == NEVER else with_days(context, option, text)

    return click.option(name, metavar="DURATION", callback=value, help=meaning)


def settings[F: Callable[..., Any]](
    names: Any, *others: Callable[[F], F], unset: str = ""
) -> Callable[[F], F]:
    """Add the options for a client's configuration, and `others`.

    `names` is the Literal of all these settings. The function gets `client` and `unset` as the API
    takes them. There is an option `--unset` if `unset` has its help.
    """
    choices = click.Choice([name.replace("_", "-") for name in get_args(names)])
    unset_option = click.option("--unset", multiple=True, type=choices, help=unset)

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def converted(
            *args: Any, route: Any, full_tunnel: bool, unset: Any = (), **given: Any
        ) -> Any:
            own = {name: given.pop(name) for name in ("dns", "mtu", "keepalive")}
            client = api.ClientParams(routes=EVERYTHING if full_tunnel else route, **own)
            cleared = [name for name in get_args(names) if _clears(name, given.get(name))]
            given = {
                k: v
                for k, v in given.items()
                if k not in cleared and not (v is None and k in get_args(names))
            }
            deleted = [*cleared, *(name.replace("-", "_") for name in unset)]
            wanted = client if client != api.ClientParams() else None
            return function(*args, client=wanted, unset=tuple(sorted(set(deleted))), **given)

        added = _all_of(_client_options, *others, *[unset_option] * bool(unset))
        return added(cast(F, converted))

    return decorate


def _clears(name: str, value: object) -> bool:
    return name not in PLAIN_SETTINGS and value == NEVER


_client_options = _all_of(
    list_option(
        "--route", "NETWORKS", ip_network, "All networks to reach through the hub, besides its own."
    ),
    click.option(
        "--full-tunnel", is_flag=True, help="The client sends all its traffic to the hub."
    ),
    list_option(
        "--dns", "LIST", api.server_or_domain, "The client's name servers and search domains."
    ),
    click.option(
        "--mtu",
        type=click.IntRange(api.MIN_MTU, api.MAX_MTU),
        metavar="BYTES",
        help="The client's MTU, instead of the hub's.",
    ),
    click.option(
        "--keepalive",
        type=click.IntRange(0, 2**16 - 1),
        metavar="SECONDS",
        help="The client's keepalive interval, instead of 25. With 0, it sends none.",
    ),
)

namesake_option = field_option(api.TunnelAdd, "is_namesake", "--namesake")

profile_options = _all_of(
    period_option("--expires", "The peer expires after this long, such as 8h or 30d, or never."),
    click.option("--owner", metavar="TEXT", callback=not_empty, help="Whose device it is."),
    click.option(
        "--group",
        metavar="NAME",
        callback=not_empty,
        help="A machine's group, or that of its person.",
    ),
)

peer_options = _all_of(
    profile_options,
    list_option("--allowed-ips", "NETWORKS", ip_network, "The peer's addresses and networks."),
)

_declared = {each.name for each in click.command()(peer_options(lambda: None)).params}
if _odd := _declared ^ {*PLAIN_SETTINGS, "expires", "allowed_ips"}:
    raise TypeError(f"`peer_options` and `api.PeerSetting` differ in {_odd}")

key_options = _all_of(
    click.option(
        "--public-key", metavar="KEY", help="Use the client's own key instead of a new one."
    ),
    click.option("--preshared-key", is_flag=True, help="Also generate a preshared key."),
    click.option(
        "--output",
        metavar="FILE",
        type=click.Path(path_type=Path),
        help="Write the configuration to this new file, with mode 0600.",
    ),
    click.option("--qr", is_flag=True, help="Show the configuration as a QR code."),
)
