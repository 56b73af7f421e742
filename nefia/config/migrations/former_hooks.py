"""Removes the hooks that `nefia tunnel init --nat` wrote into a tunnel's file in version 0.2.

The setting `gateway` now does their work. The shell lines below are never run from here. They only
reproduce the old text exactly, so that it can be told from the operator's own hooks.
"""

from collections.abc import Iterator, Sequence

NAT_TABLE = "nefia-nat-%i"
_NAT_TABLE = f"inet {NAT_TABLE}"
_FORWARDING = {4: "/proc/sys/net/ipv4/ip_forward", 6: "/proc/sys/net/ipv6/conf/all/forwarding"}
_IPTABLES = {4: "iptables", 6: "ip6tables"}
_ADMITTED = ("-i %i -j ACCEPT", "-o %i -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")
_TRACES = (b"nefia-nat-", b"/run/nefia-ipv")
"""A line that has one of these, but is not an exact former hook, is a hook that somebody has
edited.
"""


def without_former_hooks(content: bytes) -> bytes:
    """Return a tunnel's file without those hooks and their comments. All other bytes stay.

    Raises ValueError with a message if one of them has been edited.
    """
    former = {line.strip().encode() for line in _gateway((4, 6))}
    kept: list[bytes] = []
    for number, line in enumerate(content.splitlines(keepends=True), 1):
        if line.strip() not in former:
            if any(trace in line.partition(b"#")[0] for trace in _TRACES):
                raise ValueError(f"has an edited hook of tunnel init --nat (line {number})")
            kept.append(line)
        elif line.startswith(b"#") and kept and not kept[-1].strip():
            kept.pop()  # The blank line above a group of them.
    return b"".join(kept)


def _gateway(versions: Sequence[int]) -> Iterator[str]:
    """Yield the hooks that make the hub a NAT gateway, and those that undo it."""
    chain = "chain out { type nat hook postrouting priority srcnat;"
    yield "\n# Masquerade what peers send to other networks."
    yield f"""PostUp = nft 'table {_NAT_TABLE} {{ {chain} iifname "%i" oifname != "%i" masquerade; }}; }}'"""  # noqa: E501
    yield f"PostDown = nft delete table {_NAT_TABLE}"
    for version in versions:
        yield from _forwarding(version)
    for tool in map(_IPTABLES.get, versions):
        yield f"\n# Let peers pass where {tool} drops forwarded packets, as with Docker or ufw."
        drops = f"[[ $({tool} -S FORWARD 2>&1) == *'-P FORWARD DROP'* ]]"
        insert = "; ".join(f"{tool} -I FORWARD {rule}" for rule in _ADMITTED)
        yield f"PostUp = if {drops}; then {insert}; fi"
        delete = "; ".join(f"{tool} -D FORWARD {rule}" for rule in _ADMITTED)
        yield f"PostDown = {{ {delete}; }} 2>/dev/null || true"


def _forwarding(version: int) -> Iterator[str]:
    """Yield the hooks that turn forwarding on and off.

    A marker file says that nefia has turned it on, and lists the other settings that it changed.
    """
    switch = _FORWARDING[version]
    marker = f"/run/nefia-ipv{version}-forwarding"
    on = f": > {marker}; "
    off = ""
    yield f"\n# Forward IPv{version}. If it was off, the last gateway to stop turns it off."
    if version == 6:
        yield "# accept_ra=2 keeps the node's own default route, which forwarding would end."
        each = "for f in /proc/sys/net/ipv6/conf/*/accept_ra"
        on += f"{each}; do if [[ $(<$f) == 1 ]]; then echo 2 > $f; echo $f >> {marker}; fi; done; "
        off = f"for f in $(<{marker}); do [[ ! -e $f ]] || echo 1 > $f; done; "
    yield f"PostUp = if [[ $(<{switch}) == 0 ]]; then {on}echo 1 > {switch}; fi"
    is_last = f"[[ -e {marker} && $(nft list tables) != *nefia-nat-* ]]"
    yield f"PostDown = if {is_last}; then echo 0 > {switch}; {off}rm -f {marker}; fi"
