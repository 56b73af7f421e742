"""The end of `nefia setup`: what does not work yet, and what is left to do."""

import shlex

from nefia.api.cluster import GetStatus
from nefia.api.remarks.portal import PortalHasNoCertificate
from nefia.base.container import is_container
from nefia.base.text import format_address, parse_address
from nefia.cli.framework import Setup
from nefia.cli.hub.gateway_settings import route_lines
from nefia.cli.hub.probe import note_test
from nefia.cli.hub.setup.network import floating_among
from nefia.cli.hub.tunnel.requests import describe_hub
from nefia.cli.node_client import poll_until
from nefia.cli.output import note, show
from nefia.config import Config
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.client_file import ClientFile
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.diagnosis.why import degradations

CERTIFICATE_SECONDS = 45.0
POLL_SECONDS = 0.3
CHALLENGE_PORT = 80
ROUTES_ARE_IN_FILES = (
    "A network that you add later needs a new file on each device, unless its routes cover that "
    "network already. To plan for that, see docs/guides/tunnel-peers.md before you invite anybody."
)


def show_summary(
    setup: Setup,
    config: Config,
    tunnel: WireguardConfig,
    portal: PortalConfig,
    invitations: dict[str, dict[str, str]],
    link: str,
) -> None:
    """`invitations` has the result of `cluster invite` for each further machine."""

    def has_answer_of_ca() -> bool:
        return all(each.why for each in setup.call(GetStatus()).find(PortalHasNoCertificate))

    if not has_answer_of_ca():
        note("Waiting for the portal's certificate.")
        poll_until(has_answer_of_ca, CERTIFICATE_SECONDS, POLL_SECONDS)
    hub = describe_hub(setup, tunnel.name)
    warnings = [*degradations(setup.call(GetStatus())), *ClientFile.of(hub).warnings()]
    file = read_tunnel_file(tunnel.config)
    listens = file.listen_port or 0
    dialled = parse_address(hub.endpoint)[1] if hub.endpoint else listens
    # Maps each port that clients dial to the port on which the hub or the portal listens.
    ports = {f"{dialled}/udp": listens, f"{portal.port}/tcp": portal.port}
    if portal.acme:
        ports[f"{CHALLENGE_PORT}/tcp"] = CHALLENGE_PORT
    own, raft_port = parse_address(config.cluster.advertise_addr)
    target = tunnel.sources[0] if tunnel.sources else own
    forward = {outer: format_address(target, port) for outer, port in ports.items()}
    if floating := floating_among(tunnel.sources):
        lines = [f"\nLet {portal.host} point at {floating}, and admit {', '.join(ports)}."]
        warnings.append(
            f"your provider has to route {floating} to the leader. For a failover, add a service "
            "that tells it so: see docs/guides/cloud-and-bgp.md"
        )
    else:
        lines = [f"\nLet {portal.host} point at your router, and forward these ports there:"]
        lines += [f"  {outer:<9} to {inner}" for outer, inner in forward.items()]
    if tunnel.gateway and not tunnel.nat:
        lines += route_lines([each.network for each in file.addresses], tunnel.sources)
    if joining := {f"{parse_address(each['address'])[1]}/tcp" for each in invitations.values()}:
        between = ", ".join([f"{raft_port}/tcp", f"{raft_port}/udp", *sorted(joining)])
        lines.append(f"Between the machines, admit {between}.")
    if any(str(each.ip) in ClientFile.of(hub).dns for each in file.addresses):
        lines.append(f"On each machine, admit 53/udp and 53/tcp from {tunnel.interface}.")
    commands = {node_id: _join_command(each) for node_id, each in invitations.items()}
    where = "In the container" if is_container() else "On the machine"
    for node_id, command in commands.items():
        lines += [f"\n{where} that will be {node_id}, within an hour:", f"  {command}"]
    lines += ["\nSign in within an hour, and invite the first device:", f"  {link}"]
    if not ClientFile.of(hub).is_full_tunnel:
        lines.append(f"\n{ROUTES_ARE_IN_FILES}")
    lines.append("\nKeep these lines secret. Back up the keys with nefia backup FILE.")
    show({"forward": forward, "join": commands, "sign_in_url": link, "warnings": warnings}, *lines)
    for warning in warnings:
        note(f"warning: {warning}")
    note("")
    note_test(setup, tunnel.name)


def _join_command(invitation: dict[str, str]) -> str:
    address = invitation["address"]
    token = invitation["token"]
    return shlex.join(("nefia", "cluster", "join", address, "--start", "--token", token))
