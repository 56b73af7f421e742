"""What runs on the clients and in the office. It imports nothing of nefia, to start quickly.

programs.py serve ADDRESS ...     TCP at port 80 of each address
programs.py names ADDRESS         a name server, for which every name is 198.51.100.50
programs.py ask TARGET ...        asks each target once a second, and prints a line each time
programs.py scan NETWORK PORT ... sends one SYN to each port of each address

A target is `tcp:ADDRESS:PORT` or `dns:ADDRESS`. Each program ends by itself after two hours.
"""

import ipaddress
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

LIFE_SECONDS = 7200
ANSWER_SECONDS = 1.5
QUESTION = b"\x01\0\0\x01\0\0\0\0\0\0\x04wiki\x07example\0\0\x01\0\x01"
RECORD = b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04" + socket.inet_aton("198.51.100.50")
PAGE = b"x" * 20_000
"""More than fits into a small packet."""


def serve(*addresses):
    def accept(listener):
        while True:
            with suppress(OSError), listener.accept()[0] as connection:
                connection.setblocking(False)
                connection.send(PAGE)

    for address in addresses:
        threading.Thread(target=accept, args=(socket.create_server((address, 80)),)).start()


def names(address):
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))
    while True:
        with suppress(OSError, ValueError):
            query, client = server.recvfrom(2048)
            question = query[12 : query.index(b"\0", 12) + 5]
            is_for_ipv4 = question.endswith(b"\0\x01\0\x01")
            header = query[:2] + b"\x81\x80\0\x01\0" + bytes([is_for_ipv4]) + bytes(4)
            server.sendto(header + question + (RECORD if is_for_ipv4 else b""), client)


def is_answered(target):
    kind, address, *port = target.split(":")
    try:
        if kind == "tcp":
            socket.create_connection((address, int(port[0])), ANSWER_SECONDS).close()
            return True
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(ANSWER_SECONDS)
            client.connect((address, 53))
            client.send(os.urandom(2) + QUESTION)
            return bool(client.recv(2048))
    except OSError:
        return False


def ask(*targets):
    """A question does not wait for the last, since the warnings' delays assume one each second."""

    def once(target):
        os.write(1, f"{time.monotonic()} {target} {is_answered(target)}\n".encode())

    while True:
        for target in targets:
            threading.Thread(target=once, args=(target,)).start()
        time.sleep(1)


def scan(network, *ports):
    for address in ipaddress.ip_network(network).hosts():
        for port in ports:
            with socket.socket() as probe:
                probe.setblocking(False)
                probe.connect_ex((str(address), int(port)))
            time.sleep(0.002)


if __name__ == "__main__":
    signal.alarm(LIFE_SECONDS)
    {"serve": serve, "names": names, "ask": ask, "scan": scan}[sys.argv[1]](*sys.argv[2:])
