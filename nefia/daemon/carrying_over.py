"""Records the services that ran before the upgrade, once the whole cluster is upgraded.

Until then a member of 0.9.0 may still push, and nobody can use the new keys. If each node made its
record at its own upgrade, the nodes could disagree about a service.

A node may still miss that moment: it is down, or is added later without `join`. So the leader puts
the names of its record into the cluster's state, and every node adds those that it lacks. The
digests stay out, since they would let a witness test guessed passwords.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
import trio

from nefia.base.errors import NefiaError
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.base.threads import in_thread
from nefia.config import Config, ServiceConfig, carried_over
from nefia.config.kinds import missing_keys
from nefia.config.loader import services_in_text
from nefia.config.schema.service_base import Origin
from nefia.node.node import Node
from nefia.state.cluster.placement import YES
from nefia.state.cluster.service_lease import OWN_PREFIX
from nefia.state.commands import Remember

if TYPE_CHECKING:
    from nefia.provisioning.provisioner import Provisioner

CARRIED_OVER = f"{OWN_PREFIX}carried-over"
POLL_SECONDS = 1.0

_log = structlog.get_logger("nefia.daemon")


async def keep_carried_over(
    node: Node,
    config: Callable[[], Config],
    provisioner: Provisioner | None,
    reload: Callable[[], Awaitable[object]],
) -> None:
    """Make this node's record, and share its names, until cancelled."""
    record = loaded_by = await in_thread(carried_over.read, config())
    if record is None:
        try:
            await _settle(node, config, provisioner)
        except NefiaError as error:  # The next start tries again.
            _log.warning("older_services_not_recorded", reason=error.message)
            return
        record = await in_thread(carried_over.read, config()) or {}
    shared_at = None
    while True:
        lease = node.machine.service_lease
        if (now := (lease, lease.own_changes, node.leads)) != shared_at:
            with suppress(NefiaError):  # The next round tries again.
                record = await _share(node, config().state_dir, record)
                shared_at = now
        if record != loaded_by and await in_thread(_has_misjudged, config(), record):
            await reload()
        loaded_by = record
        await trio.sleep(POLL_SECONDS)


async def _settle(
    node: Node, config: Callable[[], Config], provisioner: Provisioner | None
) -> None:
    names = {each.name for each in config().services}
    while node.replica.feature_level < SAFE_DEFAULTS_LEVEL:
        names |= {each.name for each in config().services}
        await node.replica.until(
            lambda: node.replica.feature_level >= SAFE_DEFAULTS_LEVEL, POLL_SECONDS
        )
    # A node that was down may still lack the last version that 0.9.0 has pushed.
    while provisioner is not None and provisioner.hold():  # noqa: ASYNC110 - it has no event
        await trio.sleep(POLL_SECONDS)
    # That version may also be newer than the upgrade, so a follower trusts only the older names.
    only = None if node.leads else names
    await in_thread(carried_over.settle, config(), _kept_services(config(), node.cluster_id), only)


async def _share(node: Node, state_dir: Path, record: dict[str, list[str]]) -> dict[str, list[str]]:
    """Exchange the names with the cluster, and return the new record. Raises NefiaError."""
    known = node.machine.service_lease.remembered(CARRIED_OVER)
    if node.leads:
        for name in sorted(record.keys() - known.keys()):
            await node.replica.change(Remember(CARRIED_OVER, name, YES))
    if learned := known.keys() - record.keys():
        record = record | {name: [carried_over.ANY_SETTINGS] for name in learned}
        await in_thread(carried_over.write, state_dir, record)
    return record


def _has_misjudged(config: Config, record: Container[str]) -> bool:
    """Return whether the services were loaded by an earlier record that said otherwise. Blocks."""
    if any(each.origin is Origin.NEW for each in config.services if each.name in record):
        return True
    return bool(missing_keys(each for each in config.services if each.name not in record))


def _kept_services(config: Config, cluster_id: str) -> Iterator[ServiceConfig]:
    """Yield the services of each stored version, which a rollback may bring back. Blocks."""
    # These load the libraries for TLS, which a plain daemon does without.
    from nefia.config.push.history import History
    from nefia.config.push.plan import PushPlan

    if config.path is None:
        return
    history = History(config.path, cluster_id)
    for kept in history.entries():
        with suppress(NefiaError):  # No rollback can use a damaged version.
            yield from services_in_text(config, PushPlan.of(config, history.bundle(kept)).text)
