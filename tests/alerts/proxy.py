"""tinyproxy on a hub's remote host, at the address that the manual's examples have."""

from __future__ import annotations

from tests.trials.company import SERVER
from tests.trials.hub import Hub
from tests.waiting import until

PAGE = "docs/operate/alerts.md"
PORT = 3128
PROXY = f"http://{SERVER}:{PORT}"


def start_proxy(hub: Hub, port: int) -> None:
    """From now on, only the proxy reaches this port of the remote host."""
    settings = hub.directory / "tinyproxy.conf"
    settings.write_text(f"Listen {SERVER}\nPort {PORT}\nConnectPort {port}\nLogLevel Critical\n")
    hub.remote.keep("tinyproxy", "-d", "-c", str(settings))
    until(lambda: hub.remote.run("ss", "-Hltn", f"sport = :{PORT}"), "the proxy listens")
    block(hub, "direct", f"iifname != lo tcp dport {port}")


def block(hub: Hub, table: str, packets: str) -> None:
    chain = f"type filter hook input priority 0; {packets} drop;"
    hub.remote.run("nft", f"table ip {table} {{ chain inbound {{ {chain} }}\n}}")
