"""The text of a new tunnel's file, as `nefia tunnel init` writes it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nefia.config.tunnel.wg_quick import Interface

_NAT_TABLE = "inet nefia-nat-%i"
_FORWARDING = {4: "/proc/sys/net/ipv4/ip_forward", 6: "/proc/sys/net/ipv6/conf/all/forwarding"}
_IPTABLES = {4: "iptables", 6: "ip6tables"}
_ADMITTED = ("-i %i -j ACCEPT", "-o %i -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT")


def tunnel_text(private_key: str, addresses: Sequence[Interface], port: int, *, nat: bool) -> str:
    lines = [
        "# Keep this file the same on every node. Add peers with `nefia tunnel add NAME`.",
        "[Interface]",
        f"PrivateKey = {private_key}",
        f"ListenPort = {port}",
        f"Address = {', '.join(map(str, addresses))}",
        *(_gateway(sorted({address.version for address in addresses})) if nat else ()),
    ]
    return "\n".join(lines) + "\n"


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
    switch, marker = _FORWARDING[version], f"/run/nefia-ipv{version}-forwarding"
    on, off = f": > {marker}; ", ""
    yield f"\n# Forward IPv{version}. If it was off, the last gateway to stop turns it off."
    if version == 6:
        yield "# accept_ra=2 keeps the node's own default route, which forwarding would end."
        each = "for f in /proc/sys/net/ipv6/conf/*/accept_ra"
        on += f"{each}; do if [[ $(<$f) == 1 ]]; then echo 2 > $f; echo $f >> {marker}; fi; done; "
        off = f"for f in $(<{marker}); do [[ ! -e $f ]] || echo 1 > $f; done; "
    yield f"PostUp = if [[ $(<{switch}) == 0 ]]; then {on}echo 1 > {switch}; fi"
    is_last = f"[[ -e {marker} && $(nft list tables) != *nefia-nat-* ]]"
    yield f"PostDown = if {is_last}; then echo 0 > {switch}; {off}rm -f {marker}; fi"
