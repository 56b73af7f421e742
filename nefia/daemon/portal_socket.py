"""Serves the portal's socket for as long as a portal is configured.

A standby serves it too: creating it during a failover could block the daemon on a stalled disk.
"""

from functools import partial

import structlog
import trio

from nefia.admin.protocol import Handler
from nefia.admin.server import serve_portal
from nefia.base.caller import FROM_PORTAL
from nefia.base.errors import NefiaError
from nefia.config import Config
from nefia.config.schema.portal import SOCKET_NAME
from nefia.services.kinds import kind_of

_log = structlog.get_logger("nefia.daemon")


class PortalSocket:
    """The socket belongs to the daemon's user, until the portal hands it to its own account."""

    def __init__(self, handler: Handler, nursery: trio.Nursery) -> None:
        self._handler = handler
        self._nursery = nursery
        self._scope: trio.CancelScope | None = None
        self._serving = trio.Lock()

    async def follow(self, config: Config) -> None:
        """Open or close the socket. A failure is logged, and fails only the portal."""
        is_needed = any(kind_of(each).needs_portal_socket for each in config.services)
        if not (is_needed and config.cluster.may_lead):
            if self._scope is not None:
                self._scope.cancel()
            self._scope = None
        elif self._scope is None:
            scope = trio.CancelScope()
            try:
                await self._nursery.start(partial(self._serve, config, scope))
            except NefiaError as error:
                _log.error("portal_socket_failed", error=error.message)
            else:
                self._scope = scope

    async def _serve(
        self, config: Config, scope: trio.CancelScope, task_status: trio.TaskStatus[object]
    ) -> None:
        FROM_PORTAL.set(True)
        async with self._serving:  # The previous socket may still be closing.
            with scope:
                path = config.state_dir / SOCKET_NAME
                await serve_portal(path, self._handler, task_status=task_status)
