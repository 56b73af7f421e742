"""Records the members that may go on using public addresses (`net.public_addresses`).

They are the members that this node has when it first runs with that rule. A new node has none but
itself at that time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from nefia.api.remarks.public_addresses import PublicMembers
from nefia.base.errors import Permission
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.base.threads import in_thread
from nefia.config import Config
from nefia.config.validation.public_addresses import public_names
from nefia.node.node import Node
from nefia.tls.keystore import write_file

FILE_NAME = "older-members.json"
"""The name is the format's version. Another format needs another, like `older-members.2.json`."""
FILE_MODE = 0o600


async def refuse_public_addresses(node: Node, config: Config) -> None:
    """Turn the rule on, unless nefia.yaml names `tls_enabled`. Call it before the node runs."""
    if not config.cluster.refuses_public_addresses:
        return
    present = {each.id: each.instance for each in node.configuration.members if each.instance}
    older = await in_thread(_recorded, config.state_dir / FILE_NAME, present)
    node.public_addresses.refuse_except(older)
    node.conditions.add_source(partial(_faults, node))
    node.conditions.add_source(partial(public_names, config, node.resolver.known))


def _recorded(path: Path, present: dict[str, str]) -> dict[str, str]:
    """Return the record, which is made now if there is none. No fault of it may stop the start."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(path.read_bytes(), type=dict[str, str])
    with suppress(Permission):  # The next start tries again.
        write_file(path, msgspec.json.encode(present), FILE_MODE)
    return present


def _faults(node: Node) -> Iterator[PublicMembers]:
    if node.replica.feature_level < SAFE_DEFAULTS_LEVEL:
        return  # A fault would stop the rolling upgrade.
    in_use = node.public_addresses.in_use()
    if found := {member: ip for member, ip in in_use.items() if member in node.configuration.ids}:
        yield PublicMembers(found)
