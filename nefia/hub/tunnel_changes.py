"""Refuses the changes of a tunnel after which somebody would reach more than is meant.

Such a file is valid by itself. The harm shows only beside the running tunnel and the replicated
state, so it is looked for in the check of a push, at a reload, and for `config check`.
"""

import shlex
from collections.abc import Collection, Container, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.base.threads import in_thread
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.config.tunnel.references import tunnel_files, tunnel_names
from nefia.config.tunnel.wg_quick import MOVED, TunnelFile, parse_tunnel_bytes, read_tunnel_file
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.replicated_state import registry_of
from nefia.node.replication.replica import Replica
from nefia.state.records import PeerState


class TunnelChanges:
    """Its `check` is one of `Node.change_checks`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loaded: dict[str, TunnelFile] = {}
        """The files at the last start or reload, by tunnel. Operators edit them in place."""

    async def note_loaded(self, services: Sequence[ServiceConfig]) -> None:
        self._loaded = await in_thread(_read, tunnel_files(services), {})

    async def check(
        self,
        running: Sequence[ServiceConfig],
        new: Sequence[ServiceConfig],
        arriving: Mapping[str, bytes],
    ) -> None:
        registry = registry_of(self._replica)
        require_rules_kept(running, new, registry.access)
        paths = {name: path for name, path in tunnel_files(new).items() if name in self._loaded}
        loaded = self._loaded
        for name, file in (await in_thread(_read, paths, arriving) if paths else {}).items():
            await in_thread(require_copies_kept, name, registry, loaded[name], file)


def _read(paths: Mapping[str, Path], arriving: Mapping[str, bytes]) -> dict[str, TunnelFile]:
    files = {}
    for name, path in paths.items():
        with suppress(OSError, ValueError):  # Such a file is never put in force.
            content = arriving.get(name)
            files[name] = read_tunnel_file(path) if content is None else parse_tunnel_bytes(content)
    return files


def require_rules_kept(
    running: Sequence[ServiceConfig], new: Sequence[ServiceConfig], with_rules: Collection[str]
) -> None:
    """Access rules belong to a tunnel's name, so a renamed tunnel would be open to everything."""
    before = {it.interface: it.name for it in running if isinstance(it, WireguardConfig)}
    for tunnel in (it for it in new if isinstance(it, WireguardConfig)):
        former = before.get(tunnel.interface, "")
        if former in with_rules and tunnel.name not in with_rules:
            raise Conflict(_rules_are_lost(tunnel.name, former))
        is_new = tunnel.name not in before.values()
        if is_new and (why := why_rules_are_orphaned(tunnel.name, with_rules, tunnel_names(new))):
            raise Conflict(why)


def why_rules_are_orphaned(name: str, with_rules: Collection[str], tunnels: Container[str]) -> str:
    """Return why a new tunnel must not run, since its rules may have another name; or ""."""
    orphaned = [each for each in with_rules if each not in tunnels]
    return _rules_are_lost(name, min(orphaned)) if orphaned and name not in with_rules else ""


def _rules_are_lost(name: str, former: str) -> str:
    return (
        f"the peers of {name} would reach everything, since the access rules belong to the name "
        f"{former}; name the tunnel {former}, or follow docs/design/access-enforcement.md"
        f"#rename-a-tunnel. If it is to have no rules, first run: nefia tunnel access off "
        f"--service {former}"
    )


def require_copies_kept(
    name: str, registry: PeerRegistry, before: TunnelFile, after: TunnelFile
) -> None:
    """Raise Conflict if an edit of a tunnel's file seems to take access from a cluster's peer.

    The cluster's record overrides the file, so that peer would keep all of its access.
    """
    networks = {peer.public_key: peer.networks for peer in after.peers}
    unaffected = []
    for peer in before.peers:
        key = peer.public_key
        record = registry.peers.get((name, key))
        if record is None or record.is_undone or key in registry.barred:
            continue
        if key in networks:
            seems_revoked = bool((peer.networks - networks[key]) & set(record.allowed_ips))
        else:
            seems_revoked = key not in after.moved_keys
        if seems_revoked and record.state(registry.time_ms) is PeerState.ACTIVE:
            unaffected.append(record)
    if unaffected:
        first = unaffected[0]
        names = listed([each.name for each in unaffected])
        remove = shlex.join(("nefia", "tunnel", "remove", "--service", name, "--", first.name))
        raise Conflict(
            f"the edit of the file of {name} takes nothing from {names}, since the cluster has its "
            f"own copy; to revoke {first.name}, run: {remove} (nefia tunnel set narrows a peer). "
            f'To keep a peer that you have deleted, add the line "{MOVED} {first.public_key}"'
        )
