"""Starts the process `sender` for one message, and reads its answer.

The URL goes through a pipe, because any user can read a process's arguments.
"""

import os
import signal
from contextlib import suppress

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nefia.alerts.message import Message
from nefia.base.command_runner import CommandRunner
from nefia.base.system import module_command, signal_name

SEND_SECONDS = 45
"""The sender ends itself after this long."""
MAX_RECEIPT_BYTES = 64 * 1024
"""It has room for the marks of as many targets as fit into a URL."""
_INHERITED = ("PATH", "LANG", "LC_ALL", "TZ", "SSL_CERT_FILE", "SSL_CERT_DIR")
_PROXIES = ("http_proxy", "https_proxy", "no_proxy")


class Order(Struct, frozen=True):
    """The sender's input."""

    url: str
    message: Message | None
    """None asks for the plain GET of a heartbeat."""
    reached: tuple[str, ...] = ()
    """The targets to skip, from the receipt of the previous attempt."""


class Receipt(Struct, frozen=True):
    """The sender's output. It holds only nefia's own words, since it may be replicated."""

    service: str = ""
    """What Apprise calls the URL's service."""
    error: str = ""
    """Why some target lacks the message. Empty if all have it."""
    reached: tuple[str, ...] = ()
    """A mark for each of the URL's targets, such as mailboxes or chats, that has the message."""
    is_final: bool = False
    """The service says that it would refuse the same again."""
    is_about_content: bool = False
    """The service refuses this message, and may well take another."""


class Delivery:
    """One attempt to send a message, or to call a heartbeat's URL if `message` is None."""

    def __init__(self, url: str, message: Message | None, reached: tuple[str, ...] = ()) -> None:
        self._reached = reached
        order = msgspec.json.encode(Order(url, message and message.inert(), reached))
        environment = {
            name: value
            for name, value in os.environ.items()
            if name in _INHERITED or name.lower() in _PROXIES
        }
        environment["PYTHONDONTWRITEBYTECODE"] = "1"  # The disk may have stalled.
        environment["PYTHONHASHSEED"] = "0"  # Some plugins know a target by its place in a set.
        self._runner = CommandRunner(
            module_command("nefia.alerts.sender"),
            environment,
            text=order,
            max_output_bytes=MAX_RECEIPT_BYTES,
        )

    def run(self) -> Receipt:
        """Block until the sender has ended."""
        try:
            code = self._runner.run()
        except OSError as error:
            return self.failed(f"the sender cannot be started: {error.strerror}")
        if code == 0 and (receipt := self._last_receipt()):
            return receipt
        if code == -signal.SIGALRM:
            return self.failed(f"the server has not answered within {SEND_SECONDS} s")
        how = f"with exit code {code}" if code >= 0 else f"by {signal_name(-code)}"
        return self.failed(f"the sender has ended {how}")

    def failed(self, why: str) -> Receipt:
        """Return the receipt of a sender that has not finished, with the targets reached so far."""
        return replace(self._last_receipt() or Receipt(reached=self._reached), error=why)

    def _last_receipt(self) -> Receipt | None:
        """Any other output is dropped, since it might quote the URL."""
        for line in reversed(self._runner.output.splitlines()):
            with suppress(ValueError, msgspec.MsgspecError):
                return msgspec.json.decode(line, type=Receipt)
        return None

    def kill(self) -> None:
        """Any thread may call this."""
        self._runner.kill()
