"""`nefia tunnel init`: writes a new tunnel's file, and adds its services to nefia.yaml."""

import os
import shlex
import stat
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from ipaddress import ip_interface
from itertools import count
from pathlib import Path
from typing import Any

import click

from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration
from nefia.base.text import listed, parse_address
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.gateway_settings import new_gateway, route_lines
from nefia.cli.hub.new_tunnel import DEFAULT_ADDRESSES, mtu_for_new_hub
from nefia.cli.hub.wg_easy_options import env_option, variables_option
from nefia.cli.output import note, show
lazy from nefia.base.places import find_config, place_of_config
lazy from nefia.cli.hub.tunnel.gateway import find_tunnel
lazy from nefia.cli.paging import all_peers
lazy from nefia.config import Config, ServiceConfig
lazy from nefia.config.parsing.reader import yaml_text
lazy from nefia.config.parsing.writer import with_service_keys, with_services
lazy from nefia.config.schema.services import WireguardConfig
lazy from nefia.config.tunnel.template import tunnel_text
lazy from nefia.config.tunnel.wg_quick import FILE_NAME, Interface, TunnelFile, read_tunnel_file
lazy from nefia.guard.kinds.link_owner import why_foreign
lazy from nefia.hub import wg_easy
lazy from nefia.hub.wg_easy.server import Server
lazy from nefia.linux.netlink import named_addresses
lazy from nefia.tls.keystore import replace_file, write_file
lazy from nefia.tls.tunnel_keys import new_private_key

DIRECTORY = Path("/etc/wireguard")
FIRST_NAME = "wg0"
FIRST_PORT = 51820
STOP_WG_EASY = "the clients need this network, so stop wg-easy or whatever else has it"


def _with_prefix(text: str) -> Interface:
    with suppress(ValueError):
        if "/" in text and "%" not in text:
            return ip_interface(text)
    raise click.BadParameter(f"{text!r} is not an IP address with a prefix, such as 192.0.2.10/24")


def _hub_address(text: str) -> Interface:
    """Parse --network. The hub gets the network's first address, unless another is given."""
    given = _with_prefix(text)
    network = given.network
    if network.num_addresses < 4:
        raise click.BadParameter(f"{network} has no room for a peer; give a shorter prefix")
    if given.version == 4 and given.ip == network.broadcast_address:
        raise click.BadParameter(f"{given.ip} is the broadcast address of {network}")
    if given.ip != network.network_address:
        return given
    return ip_interface(f"{network.network_address + 1}/{network.prefixlen}")


def _parsed(parse: Callable[[str], Interface]) -> Callable[..., list[Interface]]:
    def values(_: click.Context, __: click.Parameter, texts: Sequence[str]) -> list[Interface]:
        return [parse(word) for text in texts for word in text.replace(",", " ").split()]

    return values


@click.command(cls=NefiaCommand)
@click.argument("name", default=FIRST_NAME)
@click.option(
    "--virtual-ip",
    metavar="ADDRESS/PREFIX",
    callback=lambda _, __, text: text and _with_prefix(text),
    help="The address at which clients reach the hub. It moves with the leader.",
)
@click.option(
    "--interface", metavar="NAME", help="The interface of the virtual IP, if not obvious."
)
@click.option(
    "--endpoint", metavar="HOST:PORT", help="Where clients connect, if not to the virtual IP."
)
@click.option(
    "--network",
    "addresses",
    multiple=True,
    metavar="NETWORKS",
    callback=_parsed(_hub_address),
    help="The networks inside the tunnel. Default: 10.77.0.0/24, or the next one that is free.",
)
@click.option("--port", type=click.IntRange(1, 65535), help="The UDP port. Default: 51820.")
@click.option(
    "--nat", is_flag=True, help="Make the hub a gateway from its peers to other networks."
)
@click.option(
    "--no-nat", is_flag=True, help="Make it a gateway that leaves the peers' addresses as they are."
)
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=DIRECTORY,
    metavar="DIRECTORY",
    help=f"Where NAME.conf is written. Default: {DIRECTORY}.",
)
@click.option(
    "--from",
    "source",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Take the key, networks, port and endpoint from wg-easy's wg0.json or wg-easy.db.",
)
@click.option(
    "--replace", is_flag=True, help="With --from: give those to the hub NAME, which has no peers."
)
@env_option
@variables_option
@pass_setup
def init(
    setup: Setup,
    /,
    name: str,
    addresses: list[Interface],
    port: int | None,
    nat: bool,
    no_nat: bool,
    directory: Path,
    source: Path | None,
    **reach: Any,
) -> None:
    """Create a hub: write NAME.conf with a new key, and add its services to nefia.yaml.

    NAME is the name of the interface and of the service; the default is wg0. No file is
    overwritten without --replace.
    """
    if not FILE_NAME.fullmatch(f"{name}.conf") or not name[0].isalnum():
        raise InvalidArgument("NAME names an interface: at most 15 letters, digits and _.-")
    if nat and no_nat:
        raise click.UsageError("--nat and --no-nat contradict each other.")
    key = new_private_key()
    mtu = None
    then = "add NAME"
    env = reach.pop("env")
    variables = reach.pop("variables")
    replace = reach.pop("replace")
    if source:
        if addresses:
            raise click.UsageError("--from takes no --network: the clients keep their addresses.")
        old = _read_wg_easy(source, env, variables, reach["endpoint"])
        for sentence in old.notes:
            note(sentence)
        key = old.private_key
        mtu = old.mtu
        addresses = old.addresses
        if not nat and not old.has_nat:
            no_nat = True
        nat = not no_nat
        port = port or old.port
        reach["endpoint"] = reach["endpoint"] or old.endpoint
        more = [f"--env={env}"] if env else []
        more += [f"--var={each}" for each in variables]
        then = shlex.join(["import", str(source), *more, "--service", name])
        if replace:
            _replace(setup, name, old, port, no_nat, **reach)
            note(f"Next: run nefia config push, and nefia tunnel {then}.")
            return
    elif env or variables or replace:
        raise click.UsageError("--env, --var and --replace need --from.")
    found = find_config(setup.config, os.environ)
    path = found or place_of_config(setup.config, os.environ, is_root=os.geteuid() == 0)
    services = setup.load_from(path).services if found else ()
    file = directory.absolute() / f"{name}.conf"
    _require_new(file, services, is_import=bool(source), is_gateway=nat or no_nat)
    _require_free_link(name, key)
    hubs = _hubs(services)
    port = _free_port(port, hubs)
    addresses = _free_addresses(
        addresses, hubs, reach["virtual_ip"], STOP_WG_EASY if source else ""
    )
    new = _services(name, file, services, **reach)
    if nat or no_nat:
        new[-1] |= new_gateway(new[-1].get("source"), has_nat=nat)
    text = tunnel_text(key, addresses, port, mtu or mtu_for_new_hub())
    add_services(setup, path, new, {file: text.encode()})
    _report(path, file, new, addresses, port, then)


def _report(
    path: Path,
    file: Path,
    new: list[dict[str, Any]],
    addresses: list[Interface],
    port: int,
    then: str,
) -> None:
    names = [each["name"] for each in new]
    own = [*map(str, addresses)]
    show(
        {"file": file, "addresses": own, "port": port, "config": path, "services": names},
        f"Wrote {file} ({', '.join(own)}, UDP port {port}).",
        f"Added {' and '.join(names)} to {path}.",
    )
    if new[-1].get("nat") is False:
        sources = [new[-1]["source"]] if "source" in new[-1] else []
        note("\n".join(route_lines([each.network for each in addresses], sources)))
    note(
        f"Next: open UDP port {port}, start or reload nefia, and run nefia tunnel {then}. Nodes "
        "that join later get both files. For existing members, run nefia config push."
    )


def _require_new(
    file: Path, services: Sequence[ServiceConfig], *, is_import: bool, is_gateway: bool
) -> None:
    name = file.stem
    if os.path.lexists(file) or any(each.name == name for each in services):
        what = file if os.path.lexists(file) else f"the service {name}"
        hint = "choose another NAME, such as wg1"
        if is_import and name in _hubs(services):
            hint += ", or add --replace if it has no peers"
        elif is_gateway and name in _hubs(services):
            hint = f"to make it a gateway, run nefia tunnel gateway {name}"
        raise Conflict(f"{what} exists already", hint=hint)


def _require_free_link(name: str, key: str) -> None:
    with suppress(OSError):  # Only root may read a link's key. The daemon looks again.
        if why := why_foreign(name, lambda: TunnelFile(private_key=key)):
            raise Conflict(why, hint="choose another NAME, such as wg1")


def _replace(
    setup: Setup, name: str, server: Server, port: int, no_nat: bool, endpoint: str, **place: object
) -> None:
    """Give wg-easy's identity to a hub on which no device depends. Its old file is kept."""
    if any(place.values()):
        raise click.UsageError("--replace keeps the virtual IP and its interface.")
    config = setup.load()
    tunnel = find_tunnel(config, name)
    others = _hubs(config.services)
    in_file = [each.name for each in others.pop(name).peers]
    if peers := in_file or [each.name for each in all_peers(setup, name).result.peers]:
        raise Conflict(
            f"{name} has peers, whose files need its key: {listed(peers)}",
            hint="remove them first, or leave out --replace and choose another NAME, such as wg1",
        )
    if os.path.lexists(kept := tunnel.config.with_suffix(".replaced")):
        raise Conflict(f"{kept} exists already", hint="move it away to replace the hub again")
    addresses = _free_addresses(server.addresses, others, None, STOP_WG_EASY, but=tunnel.interface)
    assert config.path is not None
    keys: dict[str, object] = {"endpoint": endpoint or None}
    if no_nat:
        keys |= {"nat_source": None, **new_gateway(None, has_nat=False)}
    texts = {
        tunnel.config: tunnel_text(
            server.private_key, addresses, _free_port(port, others), server.mtu or mtu_for_new_hub()
        ),
        config.path: with_service_keys(yaml_text(config.path.read_bytes()), name, keys),
    }
    with ExitStack() as undo:
        write_file(kept, tunnel.config.read_bytes(), 0o600)
        undo.callback(kept.unlink)
        for path, text in texts.items():
            undo.callback(replace_file, path, path.read_bytes())
            replace_file(path, text.encode())
        setup.load()
        undo.pop_all()
    show(
        {"file": tunnel.config, "addresses": [*map(str, addresses)], "port": port, "kept": kept},
        f"Wrote {tunnel.config} (UDP port {port}). The old file, with any hooks, is {kept}.",
    )
    if no_nat:
        note("\n".join(route_lines([each.network for each in addresses], tunnel.sources)))


def _read_wg_easy(
    source: Path, env: Path | None, variables: Sequence[str], endpoint: str | None
) -> Server:
    server = wg_easy.read(source, env, variables)
    if not server.host:
        try:
            server.host, server.port = parse_address(endpoint or "")
        except ValueError:
            raise InvalidArgument(
                f"{source} does not say what the clients dial",
                hint="give --env FILE with WG_HOST, or --var WG_HOST=HOST --var WG_PORT=PORT",
            ) from None
    return server


def _hubs(services: Iterable[ServiceConfig]) -> dict[str, TunnelFile]:
    return {s.name: read_tunnel_file(s.config) for s in services if isinstance(s, WireguardConfig)}


def _free_port(wanted: int | None, hubs: dict[str, TunnelFile]) -> int:
    taken = {hub.listen_port: name for name, hub in hubs.items()}
    if wanted in taken:
        raise Conflict(f"{taken[wanted]} has the port {wanted}", hint="choose another --port")
    return wanted or next(port for port in count(FIRST_PORT) if port not in taken)


def _free_addresses(
    wanted: list[Interface],
    hubs: dict[str, TunnelFile],
    virtual_ip: Interface | None,
    hint: str,
    but: str = "",
) -> list[Interface]:
    """Choose the hub's addresses. Raises Conflict if a network is in use on this machine."""
    taken = {ip: f"the tunnel {name}" for name, hub in hubs.items() for ip in hub.addresses}
    taken |= {ip: link for ip, link in _own_addresses().items() if link != but}
    if virtual_ip:
        taken[virtual_ip] = "the virtual IP"

    def conflict(address: Interface) -> str:
        found = (ip for ip in taken if ip.version == address.version)
        found = (ip for ip in found if ip.network.overlaps(address.network))
        return next((f"{address.network} overlaps {ip} of {taken[ip]}" for ip in found), "")

    defaults = [ip_interface(each) for each in DEFAULT_ADDRESSES]
    chosen = wanted or [next((each for each in defaults if not conflict(each)), defaults[0])]
    for address in chosen:
        if what := conflict(address):
            raise Conflict(what, hint=hint or "choose another --network")
        taken[address] = "this tunnel"
    return chosen


def _own_addresses() -> dict[Interface, str]:
    """Map this machine's addresses to their interfaces."""
    with suppress(OSError):
        return {address: name for name, _, address in named_addresses()}
    return {}


def _services(
    name: str,
    file: Path,
    present: Iterable[ServiceConfig],
    *,
    virtual_ip: Interface | None,
    interface: str | None,
    endpoint: str | None,
) -> list[dict[str, Any]]:
    """Return the services to add. A virtual IP that is already in nefia.yaml is reused."""
    known = [ip for each in present for ip in each.ips]
    source = None
    if virtual_ip:
        source = str(virtual_ip.ip)
    elif len(known) == 1:
        source = known[0]
    if source is None and endpoint is None:
        raise InvalidArgument(
            "nefia has to know where clients will reach the hub",
            hint="give --virtual-ip, a free address in the nodes' network such as 192.0.2.10/24; "
            "where no address can move, give --endpoint",
        )
    sections: list[dict[str, Any]] = []
    if virtual_ip and source not in known:
        address = {"address": str(virtual_ip), "interface": interface}
        sections.append({"name": f"{name}-address", "kind": "address", **address})
    elif interface:
        raise InvalidArgument("--interface is for a new --virtual-ip", hint="leave it out")
    tunnel = {"config": str(file), "source": source, "endpoint": endpoint}
    sections.append({"name": name, "kind": "wireguard", **tunnel})
    return [{key: value for key, value in each.items() if value} for each in sections]


def add_services(
    setup: Setup,
    path: Path,
    services: list[dict[str, Any]],
    files: Mapping[Path, bytes],
    check: Callable[[Config], None] = lambda config: None,
) -> Config:
    """Write nefia.yaml and the private `files`, or nothing if they are invalid or fail `check`."""
    path = path.resolve()
    beside = path.with_name(f".{path.name}.next")
    before = path.stat() if path.exists() else None
    with ExitStack() as made:
        for file, content in files.items():
            write_file(file, content, 0o600)
            made.callback(file.unlink)
        configuration = with_services(yaml_text(path.read_bytes()) if before else "", services)
        write_file(
            beside, configuration.encode(), stat.S_IMODE(before.st_mode) if before else 0o600
        )
        made.callback(beside.unlink)
        if before:
            with suppress(PermissionError):
                os.chown(beside, before.st_uid, before.st_gid)
        try:
            config = setup.load_from(beside)
        except InvalidConfiguration as error:
            places = error.details["places"]  # Their lines are those of a file that is gone.
            mistakes = "; ".join(f"{it['key']}: {it['message']}".lstrip(": ") for it in places)
            raise InvalidConfiguration(f"{path} would be wrong: {mistakes}") from None
        check(config)
        beside.rename(path)
        made.pop_all()
    return config
