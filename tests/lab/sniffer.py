"""Watches from a client which machine uses each virtual IP, and which sends a tunnel's packets.

    python -m tests.lab.sniffer IP...

The program asks for the addresses every 2 ms, and notes the kernel's timestamp of each frame that
comes from one. For each line of input, it prints `{"IP MAC": [first, last]}` since the line before.
"""

import json
import select
import signal
import socket
import struct
import sys
import time

from nefia.guard.kinds.virtual_ip.announcements import ETH_ARP, ETH_IPV6, probe
from nefia.linux.netlink import packed, unpacked

EVERY_PROTOCOL, ETH_IPV4, TIMESTAMPS, FORCE_BUFFER = 3, 0x0800, 35, 33
PORT = 51820
SOURCE = {ETH_ARP: slice(14, 18), ETH_IPV4: slice(12, 16), ETH_IPV6: slice(8, 24)}
TUNNEL = "tunnel"
"""Stands in place of an IP for the UDP packets from `PORT`, whatever their source address."""


class Sniffer:
    """Runs the program on `client`. For IPv6, that must be host 100 of `DUAL_STACK`.

    Unlike the site's observer, it tells when one owner fell silent, and when the next began.
    """

    def __init__(self, client, ips):
        self._process = client.start(sys.executable, "-m", __name__, *ips)

    def pause(self, is_paused):
        self._process.send_signal(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def read(self):
        """Return the first and last Unix time since the last call, by IP and MAC."""
        print(file=self._process.stdin, flush=True)
        seen = json.loads(self._process.stdout.readline())
        return {tuple(key.split()): times for key, times in seen.items()}


class Sightings(dict):
    """The first and last Unix time at which each service was seen on each machine."""

    def add(self, seen):
        for key, (first, last) in seen.items():
            self.setdefault(key, [first, last])[1] = last

    def elsewhere(self, old):
        """Return the first time at which each service was seen on another machine than `old`."""
        found = sorted((first, name) for (name, at), (first, _) in [*self.items()] if at != old)
        return {name: first for first, name in reversed(found)}

    def on(self, machine):
        """Return the last time at which each service was seen on that machine."""
        return {name: last for (name, at), (_, last) in [*self.items()] if at == machine}


def sources(protocol, packet, ips):
    if (ip := packet[SOURCE.get(protocol, slice(0))]) in ips:
        yield unpacked(ip)
    is_udp = protocol == ETH_IPV4 and packet[9] == socket.IPPROTO_UDP
    if is_udp and int.from_bytes(packet[20:22]) == PORT:
        yield TUNNEL


def main():
    ips = [*map(packed, sys.argv[1:])]
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(EVERY_PROTOCOL))
    frames.setsockopt(socket.SOL_SOCKET, TIMESTAMPS, 1)
    frames.setsockopt(socket.SOL_SOCKET, FORCE_BUFFER, 64 << 20)
    seen, asked_at = {}, 0.0
    while True:
        if time.monotonic() >= asked_at + 0.002:
            asked_at = time.monotonic()
            probe(socket.if_nametoindex("eth0"), ips, packed("2001:db8::100"))
        readable, _, _ = select.select([frames, sys.stdin], [], [], 0.002)
        if frames in readable:
            packet, [(_, _, stamp)], _, (_, protocol, _, _, mac) = frames.recvmsg(64, 64)
            for source in sources(protocol, packet, ips):
                seconds, nanoseconds = struct.unpack("ll", stamp)
                at = seconds + nanoseconds / 1e9
                seen.setdefault(f"{source} {mac.hex(':')}", [at, at])[1] = at
        elif readable:
            if not sys.stdin.readline():
                return
            print(json.dumps(seen), flush=True)
            seen = {}


if __name__ == "__main__":
    main()
