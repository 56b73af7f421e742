"""Fills the conntrack table of its network namespace, and keeps it full. It sends no packet.

`nf_conntrack_max` is one setting for the whole machine, but each namespace is counted by itself. So
no other namespace is affected. The entries are assured, or the kernel would evict them.
"""

import errno
import signal
import socket
import time
from pathlib import Path

from nefia.linux.netlink import CREATE, NETLINK_NETFILTER, Netlink, attribute, message
from nefia.linux.nftables import nest, number

LIFE_SECONDS = 300
MAX_ENTRIES = 2**20
"""An entry takes about 300 bytes of the kernel's memory."""
BATCH = 100
SYSCTLS = Path("/proc/sys/net/netfilter")

# linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_common.h.
NEW_ENTRY = 1 << 8
ORIGINAL, REPLY, STATUS, TIMEOUT = 1, 2, 3, 7
SEEN_REPLY_ASSURED_CONFIRMED = 0b1110
SERVER = socket.inet_aton("203.0.113.1")


def room() -> int:
    most, count = (int((SYSCTLS / f"nf_conntrack_{it}").read_text()) for it in ("max", "count"))
    assert 0 < most <= MAX_ENTRIES, f"nf_conntrack_max is {most}, which is too large to fill"
    return most - count


def direction(kind: int, source: bytes, destination: bytes) -> bytes:
    ports = attribute(2, (9).to_bytes(2)) + attribute(3, (9).to_bytes(2))
    protocol = nest(2, attribute(1, bytes([socket.IPPROTO_UDP])), ports)
    return nest(kind, nest(1, attribute(1, source), attribute(2, destination)), protocol)


def entry(index: int) -> bytes:
    client = (100 << 24 | index).to_bytes(4)
    return message(
        NEW_ENTRY,
        CREATE,
        bytes([socket.AF_INET, 0, 0, 0]),
        direction(ORIGINAL, client, SERVER),
        direction(REPLY, SERVER, client),
        number(STATUS, SEEN_REPLY_ASSURED_CONFIRMED),
        number(TIMEOUT, LIFE_SECONDS),
    )


def main() -> None:
    signal.alarm(LIFE_SECONDS)
    netlink = Netlink(NETLINK_NETFILTER)
    made = 0
    while True:
        free = min(room(), BATCH)
        if free <= 0:
            time.sleep(0.002)
            continue
        try:
            netlink.request(b"".join(map(entry, range(made, made + free))))
        except OSError as error:
            if error.errno != errno.ENOMEM:  # A packet has taken the last place.
                raise
        made += free


if __name__ == "__main__":
    main()
