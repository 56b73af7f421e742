"""Tells from wg-easy's hooks whether it ran with NAT."""

import re
from collections.abc import Iterable

_PLAIN_COMMAND = re.compile(r"(ip6?tables(-nft|-legacy)?|ip|sysctl|echo|true|:)(\s.*)?")
_NAT = re.compile("masquerade|snat", re.IGNORECASE)


def translates(hooks: Iterable[str]) -> bool:
    """Return False only if that is certain. A script, or any other program, may set up NAT."""
    commands = (each.strip() for hook in hooks for each in re.split("[;&|\n]", hook))
    return any(_NAT.search(it) or not _PLAIN_COMMAND.fullmatch(it) for it in commands if it)
