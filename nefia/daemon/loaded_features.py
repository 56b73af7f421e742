"""Loads a feature's behaviour only once the configuration or a request needs it.

What the services need is loaded on every node, at its start or by the reload that adds them. So a
takeover imports nothing. A request, such as a restore on a node without tunnels, loads the rest.
"""

from collections.abc import Iterable, Sequence

import trio

from nefia.base.build import build_id, installed_build_id
from nefia.base.errors import Conflict
from nefia.base.threads import in_thread
from nefia.config import ServiceConfig
from nefia.features import IN_DAEMON, DaemonPart, Loader
from nefia.node.node import Node
from nefia.services.interface import ServiceState

TAKEOVER_SECONDS = 10.0
"""How long a request waits for the services, since one of them may never start."""
POLL_SECONDS = 0.1
_NOT_STARTED = (ServiceState.WAITING.value, ServiceState.STARTING.value)


class LoadedFeatures:
    """The features that one daemon has loaded. They outlive its node's restarts."""

    def __init__(self, loaders: Iterable[Loader] = IN_DAEMON) -> None:
        """Load these features now. Blocks."""
        self._parts = {each: each.load() for each in loaders}
        self._one_request = trio.Lock()

    @classmethod
    def needed_by(cls, services: Sequence[ServiceConfig]) -> LoadedFeatures:
        return cls(each for each in IN_DAEMON if each.is_needed(services))

    @property
    def parts(self) -> list[DaemonPart]:
        return list(self._parts.values())

    def load_for(self, services: Sequence[ServiceConfig]) -> None:
        """Load what these services need. Call it in a thread. Raises Conflict and OSError."""
        self._load([each for each in self._missing() if each.is_needed(services)])

    async def load_all(self, node: Node) -> None:
        """Load the remaining features for a request. Raises Conflict and Permission."""
        if not self._missing():
            return
        async with self._one_request:
            # Even in a thread, an import takes half of the interpreter's time from the takeover.
            with trio.move_on_after(TAKEOVER_SECONDS):
                while self._missing() and _takes_over(node):  # noqa: ASYNC110
                    await trio.sleep(POLL_SECONDS)
            await in_thread(self._load, self._missing())

    def _missing(self) -> list[Loader]:
        return [each for each in IN_DAEMON if each not in self._parts]

    def _load(self, loaders: Sequence[Loader]) -> None:
        if loaders and installed_build_id() != build_id():
            raise Conflict(
                "nefia's files have changed since this daemon started, so it cannot load the code "
                "that this needs",
                hint="restart the daemon",
            )
        for each in loaders:
            self._parts[each] = each.load()


def _takes_over(node: Node) -> bool:
    return node.leads and any(each.state in _NOT_STARTED for each in node.services.status())
