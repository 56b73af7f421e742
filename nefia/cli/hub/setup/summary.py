"""The end of `nefia setup`: what does not work yet, and what is left to do."""

from nefia.api.cluster import GetStatus
from nefia.api.remarks.portal import PortalHasNoCertificate
from nefia.base.text import format_address, parse_address
from nefia.cli.feature_parts import Invitations
from nefia.cli.framework import Setup
from nefia.cli.hub.gateway_settings import route_lines
from nefia.cli.hub.probe import note_test
from nefia.cli.hub.tunnel.requests import describe_hub
from nefia.cli.node_client import poll_until
from nefia.cli.output import note, show
from nefia.cli.setup import summary
from nefia.cli.setup.network import floating_among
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
    invitations: Invitations,
    link: str,
) -> None:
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
    own, _ = parse_address(config.cluster.advertise_addr)
    target = tunnel.sources[0] if tunnel.sources else own
    forward = {outer: format_address(target, port) for outer, port in ports.items()}
    if floating := floating_among(tunnel.sources):
        lines = [f"\nLet {portal.host} point at {floating}, and admit {', '.join(ports)}."]
        warnings.append(summary.floating_warning(floating))
    else:
        lines = [f"\nLet {portal.host} point at your router, and forward these ports there:"]
        lines += [f"  {outer:<9} to {inner}" for outer, inner in forward.items()]
    if tunnel.gateway and not tunnel.nat:
        lines += route_lines([each.network for each in file.addresses], tunnel.sources)
    lines += summary.port_lines(config, invitations)
    if any(str(each.ip) in ClientFile.of(hub).dns for each in file.addresses):
        lines.append(f"On each machine, admit 53/udp and 53/tcp from {tunnel.interface}.")
    lines += summary.join_lines(invitations)
    lines += ["\nSign in within an hour, and invite the first device:", f"  {link}"]
    if not ClientFile.of(hub).is_full_tunnel:
        lines.append(f"\n{ROUTES_ARE_IN_FILES}")
    lines.append("\nKeep these lines secret. Once all have joined, try a failover: nefia drill.")
    lines.append(summary.BACKUP)
    commands = summary.join_commands(invitations)
    show({"forward": forward, "join": commands, "sign_in_url": link, "warnings": warnings}, *lines)
    for warning in warnings:
        note(f"warning: {warning}")
    note("")
    note_test(setup, tunnel.name)
