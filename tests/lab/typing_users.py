"""A real `ssh` session from each device to the site's server, in which somebody types."""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager

from tests.lab.conversations import Conversation, forget_round_trips
from tests.lab.devices import Device, Devices
from tests.lab.hub import Hub
from tests.lab.ssh import ssh_from, start_sshd

COPIED_SECONDS = 3.0
"""A crash may end the connections that are younger."""


def start_server(hub: Hub) -> None:
    start_sshd(hub.server, hub.directory)
    forget_round_trips(hub.server, *(each.host for each in hub.groups))


@contextmanager
def typing_users(
    hub: Hub, devices: Devices, only: Sequence[Device] | None = None
) -> Iterator[dict[str, Conversation]]:
    """Yield the sessions by their device's address."""
    with ExitStack() as stack:
        keyboards = {
            each.address: stack.enter_context(
                ssh_from(devices.host, hub.directory, "cat", "-b", each.address)
            )
            for each in only or devices.all
        }
        sessions = {
            address: stack.enter_context(closing(Conversation(keyboard, keyboard, echo=True)))
            for address, keyboard in keyboards.items()
        }
        time.sleep(COPIED_SECONDS)
        yield sessions
