"""The daemon's HTTP listener."""

import socket
from collections.abc import Callable

import structlog
import trio

from nefia.admin.protocol import AnswerLine
from nefia.base.errors import NefiaError
from nefia.base.http_server import STALLED_SECONDS, HttpServer
from nefia.base.streams import TcpNetwork
from nefia.config import Config
from nefia.daemon import ports
from nefia.daemon.http.app import Names, make_app
from nefia.daemon.http.metrics import Meters
from nefia.daemon.http.source import Source
from nefia.net.resolver import hosts_of

MAX_CONNECTIONS = 64
IDLE_SECONDS = 15.0

_log = structlog.get_logger("nefia.http")


def names_of_page(config: Config) -> Names:
    addresses = (config.http.listen or "", config.cluster.advertise_addr)
    own = (socket.gethostname(), *hosts_of(addresses))
    return Names([name.lower().removesuffix(".") for name in own], config.http.hosts)


class HttpListener:
    """Serves HTTP while `run` runs. `answer` performs admin requests."""

    def __init__(self, address: str, answer: AnswerLine, names: Names) -> None:
        self.meters = Meters()
        self._address = address
        app = make_app(Source(answer), self.meters, names)
        self._server = HttpServer(app, max_connections=MAX_CONNECTIONS, idle_seconds=IDLE_SECONDS)

    async def run(
        self,
        on_wait: Callable[[NefiaError], None] = lambda _: None,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled. See `ports.listen` for `on_wait` and the errors."""
        network = TcpNetwork(STALLED_SECONDS)
        listeners = await ports.listen(network, "http.listen", self._address, on_wait)
        _log.info("http_ready", listen=self._address)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.meters.watch_loop)
            task_status.started()
            await self._server.run(listeners)
