"""Starts the process `sender` for one message, and reads its answer.

The URL goes through a pipe, because any user can read a process's arguments.
"""

from __future__ import annotations

import os
import signal

import msgspec
from msgspec import Struct

from nefia.alerts.message import Message
from nefia.base.command_runner import CommandRunner
from nefia.base.errors import ServiceFailed
from nefia.base.system import module_command, signal_name

SEND_SECONDS = 45
"""The sender ends itself after this long."""
_INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "SSL_CERT_FILE", "SSL_CERT_DIR")
_PROXIES = ("http_proxy", "https_proxy", "no_proxy")


class Order(Struct, frozen=True):
    """The sender's input."""

    url: str
    message: Message | None
    """None asks for the plain GET of a heartbeat."""


class Receipt(Struct, frozen=True):
    """The sender's output. It holds only nefia's own words, since it may be replicated."""

    service: str = ""
    """What Apprise calls the URL's service."""
    error: str = ""


class Delivery:
    """One attempt to send a message, or to call a heartbeat's URL if `message` is None."""

    def __init__(self, url: str, message: Message | None) -> None:
        order = msgspec.json.encode(Order(url, message and message.inert()))
        environment = {
            name: value
            for name, value in os.environ.items()
            if name in _INHERITED or name.lower() in _PROXIES
        }
        environment["PYTHONDONTWRITEBYTECODE"] = "1"  # The disk may have stalled.
        self._runner = CommandRunner(module_command("nefia.alerts.sender"), environment, text=order)

    def run(self) -> str:
        """Block until the message is sent, and return the service's name. Raises ServiceFailed."""
        try:
            code = self._runner.run()
        except OSError as error:
            raise ServiceFailed(f"the sender cannot be started: {error.strerror}") from None
        if code == -signal.SIGALRM:
            raise ServiceFailed(f"the server has not answered within {SEND_SECONDS} s")
        try:
            receipt = msgspec.json.decode(self._runner.output.splitlines()[-1], type=Receipt)
        except (IndexError, ValueError, msgspec.MsgspecError):  # The output might quote the URL.
            how = f"with exit code {code}" if code >= 0 else f"by {signal_name(-code)}"
            raise ServiceFailed(f"the sender has ended {how}") from None
        if receipt.error:
            raise ServiceFailed(receipt.error)
        return receipt.service

    def kill(self) -> None:
        """Any thread may call this."""
        self._runner.kill()
