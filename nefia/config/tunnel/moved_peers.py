"""Takes the peers that `nefia tunnel import` has copied to the cluster out of a tunnel's file.

Deleting such a copy revokes nothing, so a reload refuses that. Lines at the top of the file tell it
which peers were moved instead:

    # Moved to the cluster: 8Fq0...=
"""

import re
from collections.abc import Collection

from attrs import evolve

from nefia.config.tunnel.wg_quick import MOVED, parse_tunnel_file

_HEADING = (
    "# The cluster has the peers with these keys. Only nefia tunnel remove revokes them.\n"
    "# Once all servers have loaded this file, these lines can go.\n"
)
_TITLE = re.compile(r"\s*\[\s*peer\s*\]", re.IGNORECASE)
_PUBLIC_KEY = re.compile(r"\s*PublicKey\s*=\s*([^\s#]+)", re.IGNORECASE)
_END = re.compile(r"[#\s]*#\s*end[\s_]", re.IGNORECASE)
"""Installers such as PiVPN close a peer with such a comment."""
_OF_ANOTHER_PEER = re.compile(
    r"[#\s]*(end[\s_]|\[|(public|preshared)key\s*=|allowedips\s*=)", re.IGNORECASE
)
"""A comment that ends the peer above, or is a line of a peer that is commented out."""


def without_peers(text: str, keys: Collection[str]) -> str:
    """Return the file without these peers and their names, and with a mark for each.

    Raises ValueError if anything else in it would change its meaning.
    """
    lines = text.splitlines(keepends=True)
    dropped: set[int] = set()
    for title in (number for number, line in enumerate(lines) if _TITLE.match(line)):
        section = _section_at(lines, title)
        found = filter(None, (_PUBLIC_KEY.match(lines[number]) for number in section))
        if any(each[1] in keys for each in found):
            dropped.update(section)
    rest = "".join(line for number, line in enumerate(lines) if number not in dropped)
    top = _HEADING + "".join(f"{MOVED} {key}\n" for key in sorted(keys)) + "\n"
    result = (top.replace("\n", "\r\n") if "\r\n" in text else top) + rest

    before = parse_tunnel_file(text)
    staying = tuple(peer for peer in before.peers if peer.public_key not in keys)
    if parse_tunnel_file(result) != evolve(before, peers=staying):
        raise ValueError("its other peers would not stay as they are")
    return result


def _section_at(lines: list[str], title: int) -> range:
    """Return the lines of one peer, with the comments that touch it and a blank line below it."""
    first = title
    while first and _is_comment(lines[first - 1]) and not _OF_ANOTHER_PEER.match(lines[first - 1]):
        first -= 1
    last = title
    for number in range(title + 1, len(lines)):
        line = lines[number]
        if line.lstrip().startswith("["):
            break
        is_setting = line.strip() and not _is_comment(line)
        if is_setting or (number == last + 1 and _END.match(line)):
            last = number
    if last + 1 < len(lines) and not lines[last + 1].strip():
        last += 1
    return range(first, last + 1)


def _is_comment(line: str) -> bool:
    return line.lstrip().startswith("#")
