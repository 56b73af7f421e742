"""Tells whether the routes may have changed, so that an idle hub need not run ip to see."""

import socket
from contextlib import suppress

from nefia.services.kernel_events import KernelEvents, route_events


class RouteWatch:
    """Listens for any change of a route or a link on this machine, and for lost addresses.

    While `interface` is missing, its routes cannot be right, so each call reports a change.
    """

    def __init__(self, interface: str | None = None) -> None:
        self._interface = interface
        self._events: KernelEvents | None = None

    def take_change(self) -> bool:
        """Return False only if it is certain that nothing has changed since the last call."""
        if self._events is not None and not self._events.take_change():
            return False
        self.close()  # This discards a router's flood of events at once.
        with suppress(OSError):
            if self._interface is not None:
                socket.if_nametoindex(self._interface)
            self._events = route_events()
        return True

    def close(self) -> None:
        """Stop listening, until the next `take_change`, which then returns True."""
        if self._events is not None:
            self._events.close()
            self._events = None
