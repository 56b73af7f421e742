"""Adds the real portal to the cluster of `nefia dev`, with a few sample devices.

A portal needs a tunnel service, but a running tunnel needs root. So the demo's tunnel is configured
and stopped. Only a service that exists can be stopped, and a new service starts at once. The demo
therefore first adds an empty hook under the tunnel's name, stops that service, and then replaces
the hook with the tunnel.
"""

import os
import signal
from collections.abc import Callable, Sequence
from ipaddress import ip_interface
from pathlib import Path
from typing import Any

from attrs import frozen

from nefia.api.action import Request
from nefia.api.cluster import ServiceList, ServiceStop
from nefia.api.hub.access import AccessOff
from nefia.api.hub.grants import SignInLink
from nefia.api.hub.tunnels import TunnelAdd
from nefia.api.values import Duration
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.cli.dev.nodes import free_ports, write_private
from nefia.cli.dev.process import DevNode
from nefia.cli.dev.supervisor import ADMIN_SECONDS, Supervisor
from nefia.config.parsing.services_block import services_in
from nefia.config.parsing.writer import with_services
from nefia.config.tunnel.template import tunnel_text
from nefia.tls.tunnel_keys import new_private_key, public_key_of

TUNNEL = "nefia-demo"
PORTAL = "portal"
STAND_INS = ("wg", "ip")
"""A tunnel's configuration is valid only with these programs, although they are never run."""
PEERS = (
    ("ada-laptop", "Ada", "staff", None),
    ("ada-phone", "Ada", "staff", None),
    ("build-server", "", "servers", None),
    ("lin-laptop", "Lin", "staff", None),
    ("visiting-auditor", "Sam", "guests", Duration("72h")),
)


@frozen
class DemoPortal:
    url: str
    sign_in_url: str


def provide_programs(root: Path) -> None:
    """Put stand-ins for `STAND_INS` at the end of the daemons' PATH."""
    directory = root / "bin"
    directory.mkdir(mode=0o700, exist_ok=True)
    for name in STAND_INS:
        (directory / name).write_text(f"#!/bin/sh\necho '{name} is not installed' >&2\nexit 1\n")
        (directory / name).chmod(0o700)
    os.environ["PATH"] = os.pathsep.join((*os.get_exec_path(), str(directory)))


def start_portal(cluster: Supervisor, root: Path) -> DemoPortal:
    """Add the portal to a running cluster, unless it has it already. Raises NefiaError."""
    texts = {node: _file_of(node).read_text(encoding="utf-8") for node in cluster.nodes}
    present = {node: _own_services(text) for node, text in texts.items()}
    lacking = {node: text for node, text in texts.items() if not present[node]}
    is_new = len(lacking) == len(texts)
    services = next(filter(None, present.values()), None) or _new_services(root)
    try:
        if is_new:
            _reload(lacking, [{"name": TUNNEL, "kind": "hook"}])
            _ask(cluster, ServiceStop(TUNNEL, "the demo has no real tunnel"))
    except BaseException:
        _reload(lacking, [])  # The directory may be used again.
        raise
    _reload(lacking, services)
    _ask(cluster, ServiceList(), lambda listed: _runs(listed.services))
    if is_new:
        _ask(cluster, AccessOff())  # A new hub's first rules would need nftables, and so root.
        for name, owner, group, expires in PEERS:
            key = public_key_of(new_private_key())
            add = TunnelAdd(name=name, public_key=key, owner=owner, group=group, expires=expires)
            _ask(cluster, add)
    return DemoPortal(services[-1]["url"], _ask(cluster, SignInLink()).url)


def _file_of(node: DevNode) -> Path:
    return node.directory / "nefia.yaml"


def _own_services(text: str) -> list[dict[str, Any]]:
    """Return the demo's tunnel and portal, as far as this nefia.yaml has them."""
    return [each for each in services_in(text) if each["name"] in (TUNNEL, PORTAL)]


def _new_services(root: Path) -> list[dict[str, Any]]:
    file = root / f"{TUNNEL}.conf"
    address = f"127.0.0.1:{free_ports(1)[0]}"
    write_private(file, tunnel_text(new_private_key(), [ip_interface("10.77.0.1/24")], 51820))
    tunnel = {"config": str(file), "endpoint": "vpn.example.com:51820"}
    portal = {"url": f"http://{address}", "listen": address, "maintenance": True}
    account = {"user": "nobody"} if os.geteuid() == 0 else {}
    return [
        {"name": TUNNEL, "kind": "wireguard", **tunnel},
        {"name": PORTAL, "kind": "portal", **portal, **account},
    ]


def _reload(texts: dict[DevNode, str], added: list[dict[str, Any]]) -> None:
    """Write each node's nefia.yaml as its text plus the `added` services, and have it reloaded."""
    for node, text in texts.items():
        write_private(_file_of(node), with_services(text, added) if added else text)
        if node.pid:
            os.kill(node.pid, signal.SIGHUP)


def _runs(services: Sequence[Any]) -> bool:
    for each in services:
        if each.name == PORTAL and each.error:
            raise ServiceFailed(each.error)
    return any(each.name == PORTAL and each.state == "running" for each in services)


def _ask[R](
    cluster: Supervisor, request: Request[R], is_done: Callable[[R], bool] = lambda _: True
) -> R:
    """Repeat a request until its answer is as wanted. Raises ServiceFailed after a while."""
    answers: list[R] = []
    errors = ["it is still starting"]

    def attempt() -> bool:
        try:
            answers.append((cluster.leader or cluster.nodes[0]).client.call(request, ADMIN_SECONDS))
            return is_done(answers[-1])
        except NefiaError as error:
            errors.append(error.message)
            return False

    if not cluster.wait_for(attempt):
        raise ServiceFailed(f"the demo's portal did not start: {errors[-1]}")
    return answers[-1]
