"""Opens the daemon's ports, and retries transient errors such as an address that comes up late."""

import errno
import os
import socket
from collections.abc import Callable, Sequence

import structlog
import trio
from trio.abc import Listener, Stream

from nefia.base.errors import AddressUnavailable, InvalidConfiguration, NefiaError
from nefia.base.streams import Network
from nefia.daemon.runtime import ServiceManager

RETRY_FOR_SECONDS = 60.0
"""After this long the daemon exits, with a code on which the service manager restarts it."""
PAUSE_SECONDS = 0.5

TRANSIENT_ERRORS = frozenset(
    {errno.EADDRNOTAVAIL, errno.EADDRINUSE, socket.EAI_AGAIN, socket.EAI_NONAME, socket.EAI_FAIL}
)
"""The address does not exist yet, the port is still in use, or names cannot be resolved yet."""

_log = structlog.get_logger("nefia.daemon")


async def listen(
    network: Network, key: str, address: str, on_wait: Callable[[NefiaError], None] = lambda _: None
) -> Sequence[Listener[Stream]]:
    """Listen at `address`, the value of `key` in nefia.yaml. `on_wait` gets the reason for a delay.

    Raises InvalidConfiguration, or AddressUnavailable after `RETRY_FOR_SECONDS`.
    """
    manager = ServiceManager(os.environ)
    deadline = trio.current_time() + RETRY_FOR_SECONDS
    reported = ""
    while True:
        try:
            listeners = await network.listen(address)
        except OSError as error:
            why = f"{key}: {error.strerror}"
            if error.errno not in TRANSIENT_ERRORS:
                raise InvalidConfiguration(why) from error
            unavailable = AddressUnavailable(
                why, hint="check that this machine has the address, and that the port is free"
            )
            if trio.current_time() >= deadline:
                raise unavailable from error
            if why != reported:
                _log.warning("address_awaited", reason=why, patience_seconds=RETRY_FOR_SECONDS)
                manager.tell(f"STATUS=Waiting: {why}")
                on_wait(unavailable)
                reported = why
        else:
            if reported:
                _log.info("address_came", key=key, address=address)
                manager.tell("STATUS=")
            return listeners
        await trio.sleep(PAUSE_SECONDS)
