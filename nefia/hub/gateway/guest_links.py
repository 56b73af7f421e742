"""The links that Docker, Podman, k3s, libvirt, LXC, LXD and Incus make for their guests.

These programs expect forwarding, and bring rules of their own. The kernel does not say who has made
a link, so the names that they give are all there is to go by. scripts/prepare-host has a copy.
"""

import re

_NAMES = re.compile(
    r"docker\d+|docker_gwbridge|br-[0-9a-f]{12}|(cni-)?podman\d+|cni\d+|flannel[.-].+"
    r"|(virbr|lxcbr|lxdbr|incusbr)\d+"
)
PREFIXES = (
    *("docker", "podman", "cni", "flannel", "virbr", "lxcbr", "lxdbr", "incusbr"),
    *(f"br-{digit:x}" for digit in range(16)),
)
"""nftables can match only the start of a name. So it admits a new network of Docker by itself, even
while no daemon runs."""


def is_of_guests(link: str) -> bool:
    return bool(_NAMES.fullmatch(link))


def is_lookalike(link: str) -> bool:
    """Tell whether a link only begins like one of these, as `br-dmz` does."""
    return link.startswith(PREFIXES) and not is_of_guests(link)
