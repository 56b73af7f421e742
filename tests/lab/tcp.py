"""TCP servers and clients on test hosts. Ping proves nothing, since ufw lets it pass."""

import subprocess
import sys

from tests.lab.hosts import Host
from tests.waiting import until

_SERVER = """\
import select, socket, sys
dual = {"family": socket.AF_INET6, "dualstack_ipv6": True}
servers = [socket.create_server(("::", int(port)), **dual) for port in sys.argv[1:]]
while True:
    select.select(servers, [], [])[0][0].accept()[0].close()
"""


def listen(host: Host, *ports: int) -> None:
    """Accept connections at these ports, or at 80, for as long as the host lives."""
    ports = ports or (80,)
    host.keep(sys.executable, "-c", _SERVER, *map(str, ports))
    until(lambda: connects(host, "127.0.0.1", ports[-1]), "the server listens")


def connects(host: Host, address: str, port: int = 80) -> bool:
    argv = ("timeout", "0.5", "bash", "-c", f": < /dev/tcp/{address}/{port}")
    return not subprocess.run((*host.prefix, *argv), stderr=subprocess.DEVNULL).returncode
