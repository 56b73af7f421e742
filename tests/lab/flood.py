"""Clients that ask daemons for their status as fast as those can answer."""

import socket
import threading
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.waiting import at_leisure

CLIENTS, IN_FLIGHT = 8, 64
"""Each daemon has this many clients, and each of those this many requests without an answer."""
REQUEST = b'{"action":"status"}\n'


@contextmanager
def flood(sockets: Sequence[Path]) -> Iterator[None]:
    """Flood the daemons during the block, which begins once each has given many answers."""
    ended, answers = threading.Event(), Counter[Path]()

    def ask(path: Path) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(path))
            connection.settimeout(0.2)
            connection.sendall(REQUEST * IN_FLIGHT)
            while not ended.is_set():
                with suppress(TimeoutError):  # The daemon may be frozen.
                    data = connection.recv(1 << 20)
                    assert data, f"{path} has closed the connection"
                    answers[path] += data.count(b'"is_leader"')
                    connection.sendall(REQUEST * data.count(b"\n"))

    with ThreadPoolExecutor(CLIENTS * len(sockets)) as pool, ExitStack() as stack:
        stack.callback(ended.set)
        clients = [pool.submit(ask, path) for path in sockets for _ in range(CLIENTS)]
        at_leisure(lambda: all(answers[it] > CLIENTS * IN_FLIGHT for it in sockets), "the flood")
        yield
    for client in clients:
        client.result()
