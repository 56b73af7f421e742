"""Remembers the members of this node's cluster in a file outside the data directory.

If the data are lost or emptied, the node asks these peers before it creates a new cluster. That
also protects a node whose nefia.yaml lists no `peers`, such as the first node of a cluster.
"""

import json
from functools import partial
from pathlib import Path

import structlog
import trio

from nefia.base.errors import Permission
from nefia.base.places import MEMBERS_FILE
from nefia.config import Config, PeerConfig
from nefia.node.replication.replica import Replica
from nefia.raft.configuration import REMOVED
from nefia.raft.effects import ConfigurationChanged, Notice
from nefia.tls.keystore import write_file

FILE_MODE = 0o600
MAX_KNOWN_PEERS = 16

_log = structlog.get_logger("nefia.daemon")


def known_peers(config: Config) -> tuple[PeerConfig, ...]:
    """Return the configured peers together with the remembered ones."""
    known = read_members(config.state_dir)
    peers = {node_id: PeerConfig(id=node_id, address=known[node_id]) for node_id in known}
    return tuple((peers | {peer.id: peer for peer in config.cluster.peers}).values())


class KnownPeers:
    """Keeps the file up to date while `run` runs. `known` is from `read_members`."""

    def __init__(self, state_dir: Path, replica: Replica, known: dict[str, str]) -> None:
        self._path = state_dir / MEMBERS_FILE
        self._own_id = replica.raft.node_id
        self._known = known
        self._changed = trio.Event()
        replica.notice_observers.append(self._on_notice)

    async def run(self) -> None:
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            content = json.dumps(self._known).encode()
            write = partial(write_file, self._path, content, FILE_MODE)
            try:
                await trio.to_thread.run_sync(write, abandon_on_cancel=True)
            except Permission as error:
                _log.warning("members_not_kept", reason=error.message)

    def _on_notice(self, notice: Notice) -> None:
        """Forget a member only when it is explicitly removed.

        A member may also be absent because this node lost its data and is now in a new cluster.
        """
        if not (isinstance(notice, ConfigurationChanged) and notice.committed):
            return
        members = notice.configuration.members
        known = self._known | {each.id: each.address for each in members if each.id != self._own_id}
        if notice.configuration.note.kind == REMOVED:
            known.pop(notice.configuration.note.node_id, None)
        if known != self._known:
            self._known = dict([*known.items()][-MAX_KNOWN_PEERS:])
            self._changed.set()


def read_members(state_dir: Path) -> dict[str, str]:
    """Return the addresses by node id. A missing or invalid file counts as empty."""
    path = state_dir / MEMBERS_FILE
    try:
        known = json.loads(path.read_bytes())
        return {str(node_id): str(address) for node_id, address in known.items()}
    except (OSError, ValueError, AttributeError) as error:
        if not isinstance(error, FileNotFoundError):
            _log.warning("members_forgotten", path=str(path), reason=str(error))
        return {}
