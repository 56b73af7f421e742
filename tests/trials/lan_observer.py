"""Asks for IPv4 and IPv6 addresses every 2 ms, and notes which MAC uses them as its source when.

    python -m tests.trials.lan_observer IP...

For each line on its input, it prints `{"IP MAC": [first, last]}` since the line before.
"""

import json
import select
import socket
import struct
import sys
import time

from nefia.guard.kinds.virtual_ip.announcements import ETH_ARP, ETH_IPV6, probe
from nefia.guard.linux.netlink import packed, unpacked

EVERY_PROTOCOL, TIMESTAMPS, FORCE_BUFFER = 3, 35, 33
SOURCE = {ETH_ARP: slice(14, 18), 0x0800: slice(12, 16), ETH_IPV6: slice(8, 24)}


def main():
    ips = [*map(packed, sys.argv[1:])]
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(EVERY_PROTOCOL))
    frames.setsockopt(socket.SOL_SOCKET, TIMESTAMPS, 1)
    frames.setsockopt(socket.SOL_SOCKET, FORCE_BUFFER, 64 << 20)
    seen, asked_at = {}, 0.0
    while True:
        if time.monotonic() >= asked_at + 0.002:
            asked_at = time.monotonic()
            probe(socket.if_nametoindex("eth0"), ips, packed("2001:db8::1100"))
        readable, _, _ = select.select([frames, sys.stdin], [], [], 0.002)
        if frames in readable:
            packet, [(_, _, stamp)], _, (_, protocol, _, _, mac) = frames.recvmsg(64, 64)
            if (ip := packet[SOURCE.get(protocol, slice(0))]) in ips:
                seconds, nanoseconds = struct.unpack("ll", stamp)
                at = seconds + nanoseconds / 1e9
                seen.setdefault(f"{unpacked(ip)} {mac.hex(':')}", [at, at])[1] = at
        elif readable:
            if not sys.stdin.readline():
                return
            print(json.dumps(seen), flush=True)
            seen = {}


if __name__ == "__main__":
    main()
