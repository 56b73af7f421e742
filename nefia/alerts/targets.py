"""Keeps track of which of a URL's targets have a message, so that a retry can skip them.

One Apprise URL can name several *targets*, such as mailboxes or chats, but Apprise reports only one
result for all. So this module patches Apprise's plugin or smtplib to see each target. That is safe,
since the sender's process ends after one message.

A target's name may be secret. So a target is remembered by its *mark*, a keyed hash of the name.
"""

import hmac
import smtplib
from collections.abc import Callable, Iterable
from email.utils import parseaddr
from typing import Any
from urllib.parse import unquote

MARK_CHARACTERS = 12
SHOWN_CHARACTERS = 2
LONG_NAME_CHARACTERS = 10


class Targets:
    """`on_progress` is called whenever another target has taken the message."""

    def __init__(self, url: str, reached: Iterable[str], on_progress: Callable[[], None]) -> None:
        self.reached = set(reached)
        """A mark for each target that has the message. It does not reveal the target."""
        self.refused: dict[str, int] = {}
        """The addresses that a mail server has refused, with its codes."""
        self._tried: dict[str, object] = {}
        """The plugin's key for each mark."""
        self._url = url
        self._on_progress = on_progress

    def _mark(self, target: object) -> str:
        digest = hmac.digest(self._url.encode(), repr(target).encode(), "sha256")
        return digest.hex()[:MARK_CHARACTERS]

    def _has_message(self, target: object) -> bool:
        return self._mark(target) in self.reached

    def _add(self, target: object) -> None:
        self.reached.add(self._mark(target))
        self._on_progress()

    def follow_plugin(self, service: Any) -> None:
        """Take over the two methods by which Apprise's plugins skip a target in its own retries."""

        def target_of(key: object) -> object:
            # A bare object stands for all targets, and its repr differs in each process.
            key = "all" if type(key) is object else key
            # Only this private method tells the pieces of a split message apart.
            return service._slot(key, False)

        def is_delivered(key: object, per_message: bool = False) -> bool:
            if not per_message:
                self._tried[self._mark(target_of(key))] = key
            return self._has_message(target_of(key))

        def mark_delivered(key: object, per_message: bool = False) -> None:
            if not per_message:  # That is an extra such as an icon, and not the message.
                self._add(target_of(key))

        if hasattr(service, "_slot"):  # Without it, a retry repeats the message but loses nothing.
            service.is_delivered = is_delivered
            service.mark_delivered = mark_delivered

    def missing(self) -> list[str]:
        """Return the abbreviated names of a plugin's targets that lack the message.

        A key is a name from the URL, a tuple with such a name, or the number of a batch.
        """
        keys = [key for mark, key in self._tried.items() if mark not in self.reached]
        parts = {str(it) for key in keys for it in (key if isinstance(key, tuple) else [key])}
        names = (it for it in parts if len(it) > SHOWN_CHARACTERS and it in unquote(self._url))
        return sorted(map(_abbreviated, names))

    def follow_mail(self) -> None:
        """Go by SMTP's envelopes. To Apprise, a mail has failed as a whole if its cc= has."""
        send_to_all = smtplib.SMTP.sendmail

        def sendmail(smtp: smtplib.SMTP, sender: str, recipients: list[str], mail: str) -> object:
            addresses = [parseaddr(each)[1] for each in recipients]
            wanted = [each for each in addresses if not self._has_message(each)]
            try:
                refused = send_to_all(smtp, sender, wanted, mail) if wanted else {}
            except smtplib.SMTPRecipientsRefused as error:
                refused = error.recipients
            else:
                for address in set(wanted) - refused.keys():
                    self._add(address)
            self.refused |= {address: code for address, (code, _) in refused.items()}
            return refused

        smtplib.SMTP.sendmail = sendmail  # type: ignore[method-assign,assignment]


def _abbreviated(name: str) -> str:
    """A topic's name may be its key. Phone numbers and chat ids differ only at their ends."""
    end = name[-SHOWN_CHARACTERS:] if len(name) >= LONG_NAME_CHARACTERS else ""
    return f"{name[:SHOWN_CHARACTERS]}...{end}"
