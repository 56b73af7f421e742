"""Lets the real `Daemon` and its commands run on simulated time, with real files and real TLS.

MockClock takes a task that waits for a thread or for TCP as idle. So the work of threads is done
at once, and the network is in memory. The admin socket stays real, since the kernel has delivered
to a Unix socket by the time that `send` returns.
"""

import threading
import time
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import count
from random import Random
from unittest.mock import Mock

import pytest
import trio

from nefia.client.admin_client import AdminClient, connect
from nefia.storage.io_thread import IoJob
from tests.net.net_memory import MemoryNetwork
from tests.node.simulated import at_once
from tests.simulation import blocking


def _begin_at_once(_thread, work, then=lambda result: None):
    job = IoJob(work, then)
    job.perform()
    return job


class _AdminSocket(blocking.Socket):
    def close(self):
        """A command that was interrupted gets no more waits, so the usual close would leak it."""
        try:
            super().close()
        finally:
            threading.current_thread().after_turn.callback(self._stream.socket.close)


def _connect_to_daemon(path):
    return _AdminSocket(trio.SocketStream(trio.socket.from_stdlib_socket(connect(path))))


@contextmanager
def simulated_machine():
    """Yield the network. The test needs the marker `simulated`, and its commands `run_blocking`."""
    clock = trio.lowlevel.current_clock()
    assert clock.autojump_threshold == 0
    network, began = MemoryNetwork(delay_seconds=0.001), time.time()
    loopback, seeds = network.of("127.0.0.1"), count()

    def unix_time():
        return began + clock.current_time()

    async def listen(_surroundings, host, port):
        while f"{host}:{port}" in network.listeners:
            port += 1
        return await loopback.listen(f"{host}:{port}"), port

    replaced = blocking.clocks(unix_time) | {
        "time.time_ns": lambda: int(unix_time() * 1e9),
        "nefia.daemon.daemon.Random": lambda: Random(next(seeds)),
        "trio.to_thread.run_sync": at_once,
        "nefia.storage.io_thread.IoThread.begin": _begin_at_once,
        "nefia.storage.io_thread.IoThread.join": lambda _: None,
        "nefia.storage.file_store.DirectWriter": Mock(side_effect=OSError),  # It has a thread.
        "nefia.daemon.daemon.freeze_objects": lambda: None,
        "nefia.daemon.daemon.TcpNetwork": lambda _: loopback,
        "nefia.net.datagrams.DatagramPort.listen": lambda it, at: network.receive_datagrams(
            at, it.take
        ),
        "nefia.provisioning.clocks_and_io.Surroundings.listen": listen,
        "nefia.provisioning.clocks_and_io.Surroundings.utc": (
            lambda _: datetime.fromtimestamp(unix_time(), UTC)
        ),
        "nefia.client.admin_client.connect": _connect_to_daemon,
        # A simulated connection has no descriptor that could be kept.
        "nefia.client.kept_connections.KeptConnection.close": AdminClient.close,
        "nefia.cli.cluster.join_client._connect": partial(blocking.connect_to_join, loopback.dial),
    }
    with pytest.MonkeyPatch.context() as patch:
        for target, replacement in replaced.items():
            patch.setattr(target, replacement)
        yield network
