"""A web server that answers with its node's id, and a client that polls it.

    python -I -S web_service.py serve
    python -I -S web_service.py ask ADDRESS

The client prints a line for each answer: its time in seconds on CLOCK_MONOTONIC, the node's id and
the server's pid.
"""

import os
import socket
import sys
import time
from typing import NoReturn

PORT = 80
TIMEOUT_SECONDS = 0.1
"""The timeout is short, because a new connection finds a new server sooner than an old one."""
PAUSE_SECONDS = 0.01
MAX_BYTES = 4096


def serve() -> NoReturn:
    answer = f"HTTP/1.0 200 OK\r\n\r\n{os.environ['NEFIA_NODE_ID']} {os.getpid()}\n".encode()
    with socket.create_server(("", PORT), backlog=100) as server:
        while True:
            client, _ = server.accept()
            with client:
                try:
                    client.settimeout(TIMEOUT_SECONDS)
                    client.recv(MAX_BYTES)
                    client.sendall(answer)
                except OSError:
                    continue


def ask(address: str) -> NoReturn:
    while True:
        try:
            with socket.create_connection((address, PORT), TIMEOUT_SECONDS) as server:
                server.sendall(b"GET / HTTP/1.0\r\n\r\n")
                body = server.recv(MAX_BYTES).partition(b"\r\n\r\n")[2].decode()
        except OSError:
            body = ""
        if body:
            print(time.monotonic(), body, end="", flush=True)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    ask(sys.argv[2])
