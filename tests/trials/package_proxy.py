"""An HTTP proxy by which a machine of the lab reaches the package registries, and nothing else.

It listens on the machine's loopback, and dials from the test's own network.
"""

import select
import socket
import threading
from contextlib import ExitStack, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.parse import urlsplit

from tests.lab.machines.base import Machine
from tests.opened import Opened

CONDA = "conda.anaconda.org"
WHEELS = "files.pythonhosted.org"
REGISTRIES = (CONDA, WHEELS, "pypi.org", "deb.debian.org", "security.debian.org")
IDLE_SECONDS = 300
CHUNK = 1 << 16


class PackageProxy(Opened):
    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.allowance: dict[str, int] = {}
        """The bytes that each of these hosts may still send. Then its connections break."""
        self.received = dict.fromkeys(REGISTRIES, 0)

    def open(self, stack: ExitStack) -> None:
        relay = self._relay

        class Handler(BaseRequestHandler):
            def handle(self) -> None:
                with suppress(OSError):
                    relay(self.request)

        server = self._machine.host.call(ThreadingTCPServer, ("127.0.0.1", 0), Handler)
        server.daemon_threads = True
        stack.enter_context(server)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        url = f"http://127.0.0.1:{server.server_address[1]}"
        self.export = f"export http_proxy={url} https_proxy={url} no_proxy=127.0.0.1,localhost"
        """The shell command that makes programs use this proxy."""

    def _relay(self, client: socket.socket) -> None:
        request = client.recv(CHUNK)
        if not request:
            return
        method, target, _ = request.decode().split(" ", 2)
        is_tunnel = method == "CONNECT"
        host = urlsplit(f"//{target}" if is_tunnel else target).hostname
        if host not in REGISTRIES:
            client.sendall(b"HTTP/1.1 403 Forbidden\r\n\r\n")
            return
        with socket.create_connection((host, 443 if is_tunnel else 80)) as registry:
            if is_tunnel:
                client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                registry.sendall(request)
            self._copy(client, registry, host)

    def _copy(self, client: socket.socket, registry: socket.socket, host: str) -> None:
        while readable := select.select([client, registry], [], [], IDLE_SECONDS)[0]:
            source = readable[0]
            if not (data := source.recv(CHUNK)):
                return
            if source is client:
                registry.sendall(data)
                continue
            if host in self.allowance:
                self.allowance[host] -= len(data)
                if self.allowance[host] < 0:
                    return
            self.received[host] += len(data)
            client.sendall(data)
