"""Recognizes the ports that have never answered, so that their silence is not taken for an outage.

Every laptop has an agent that tries port 161 of two printers each few seconds, and the printers'
firewalls drop that. By day, other connections get answers, so the network is plainly working. At
night only the agents ask, and nothing answers. That looks like a firewall that has begun to drop
all new connections, except that those ports did not answer by day either.

So a port of a host counts as *blocked* if both of these hold:

* It was tried before the network's last answer to a connection, and so while the network worked.
* It has never accepted a connection. The kernel's table remembers the ports that have.

A port that has worked always counts, and so does a port that is first tried during an outage.
"""

from collections.abc import Callable
from typing import TypeAlias

from nefia.hub.answers.table import HostPort

OpenPorts: TypeAlias = Callable[[], set[HostPort] | None]
"""See `AnswerTable.open_ports`."""

MAX_PORTS = 1024
"""The port that has not been tried for the longest time is forgotten first."""


class BlockedPorts:
    """What has been tried since the kernel's table was made."""

    def __init__(self) -> None:
        self._first_tried: dict[HostPort, float] = {}

    def tried(self, port: HostPort, now: float) -> None:
        self._first_tried[port] = self._first_tried.pop(port, now)
        if len(self._first_tried) > MAX_PORTS:
            del self._first_tried[next(iter(self._first_tried))]

    def among(
        self, ports: set[HostPort], answered_at: float, read_open: OpenPorts
    ) -> set[HostPort]:
        """Return the blocked ones of these ports, whose network last answered at that time."""
        known = {it for it in ports if self._first_tried.get(it, answered_at) < answered_at}
        if not known:
            return known
        open_ports = read_open()
        return set() if open_ports is None else known - open_ports
