"""A site for tests of virtual IPs: IPv4 and IPv6 on eth0, and Raft out of harm's way on eth1."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.lab.network import BACKBONE, DUAL_STACK, VIRTUAL_IP, VIRTUAL_IPV6
from tests.lab.site import Site

BOTH_IPS = (VIRTUAL_IP, VIRTUAL_IPV6)
SERVICE = {"name": "ip", "kind": "address", "addresses": [f"{VIRTUAL_IP}/24", f"{VIRTUAL_IPV6}/64"]}

dual_stack_site = partial(Site, network=DUAL_STACK, backbone=BACKBONE)


@contextmanager
def two_owners(site: Site, *, because: str) -> Iterator[None]:
    """Unlike a waiver, this allows two owners only during the block."""
    assert because
    site.observer.check()
    yield
    site.observer.owners.overlaps.clear()
