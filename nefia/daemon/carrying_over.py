"""Records the services that ran before the upgrade, once the whole cluster is upgraded.

Until then a member of 0.9.0 may still push, and nobody can use the new keys. If each node made its
record at its own upgrade, the nodes could disagree about a service.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import structlog
import trio

from nefia.base.errors import NefiaError
from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from nefia.base.threads import in_thread
from nefia.config import Config, ServiceConfig, carried_over
from nefia.config.loader import services_in_text
from nefia.node.node import Node

if TYPE_CHECKING:
    from nefia.provisioning.provisioner import Provisioner

POLL_SECONDS = 0.2

_log = structlog.get_logger("nefia.daemon")


async def settle_after_upgrade(
    node: Node, config: Callable[[], Config], provisioner: Provisioner | None
) -> None:
    """Make the record, unless this node has one. After a failure, the next start tries again."""

    def is_upgraded() -> bool:
        # A node that was down may still lack the last version that 0.9.0 has pushed.
        is_behind = provisioner is not None and provisioner.hold()
        return node.replica.feature_level >= SAFE_DEFAULTS_LEVEL and not is_behind

    if await in_thread(carried_over.read, config()) is not None:
        return
    while not is_upgraded():  # noqa: ASYNC110 - no one event covers both
        await trio.sleep(POLL_SECONDS)
    try:
        await in_thread(carried_over.settle, config(), _kept_services(config(), node.cluster_id))
    except NefiaError as error:
        _log.warning("older_services_not_recorded", reason=error.message)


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
