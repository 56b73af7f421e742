"""`python -m nefia.alerts.sender`: reads an `Order`, performs it, and prints a `Receipt`.

It loads its code as root, since nefia may be installed below /root. It then becomes `nobody`,
before it parses the URL or talks to any server.
"""

from __future__ import annotations

import logging
import os
import pwd
import re
import signal
import smtplib
import socket
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from importlib import import_module

import msgspec

from nefia import __version__
from nefia.alerts.delivery import SEND_SECONDS, Order, Receipt
from nefia.alerts.message import Message
from nefia.base.privileges import drop_privileges

ACCOUNT = "nobody"
HEARTBEAT_SECONDS = 10.0
LATE_IMPORTS = ("encodings.idna", "netrc")
MAX_CAUSES = 10
NOT_INSTALLED = "Apprise is not installed; install nefia with its extra, as nefia[alerts]"
UNKNOWN_URL = "Apprise does not understand the URL; docs/operate/alerts.md has examples"

_STATUS = re.compile(r"(?:error=|status(?: code)?[ =:]+|HTTP )([1-5]\d\d)\b", re.IGNORECASE)
"""How Apprise's plugins log the status of a refusal."""


def main() -> Receipt:
    signal.alarm(SEND_SECONDS)
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=Order)
    try:
        send = _load_apprise() if order.message else None
    except ImportError:
        return Receipt(error=NOT_INSTALLED)
    for module in LATE_IMPORTS:
        import_module(module)
    try:
        drop_privileges(pwd.getpwnam(ACCOUNT) if os.geteuid() == 0 else None)
    except (KeyError, OSError):
        return Receipt(error=f"the sender cannot become the user {ACCOUNT}")
    if send and order.message:
        return send(order.url, order.message)
    return _call(order.url)


def _load_apprise() -> Callable[[str, Message], Receipt]:
    """Import all of Apprise, and return the function that sends. Raises ImportError."""
    import apprise
    from apprise.manager_plugins import NotificationManager

    NotificationManager().load_modules()  # type: ignore[no-untyped-call]
    # requests would trust only its own list of CAs, and not a company's.
    trusted = ssl.get_default_verify_paths()
    if bundle := trusted.cafile or trusted.capath:
        os.environ["REQUESTS_CA_BUNDLE"] = bundle

    def send(url: str, message: Message) -> Receipt:
        reasons = _Reasons()
        logger = logging.getLogger("apprise")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(reasons)
        # Without these, a chat would show Apprise's name and load its pictures.
        asset = apprise.AppriseAsset(
            app_id="nefia", app_desc="nefia", image_url_mask="", image_url_logo="", async_mode=False
        )
        if (service := apprise.Apprise.instantiate(url, asset=asset)) is None:
            return Receipt(error=UNKNOWN_URL)
        service.optional = False  # With ?optional=yes, Apprise would call a failure a success.
        is_sent = apprise.Apprise(service, asset=asset).notify(
            message.body, message.title, message.tone, body_format=apprise.NotifyFormat.TEXT
        )
        error = "" if is_sent else reasons.last or "the service has not accepted the message"
        return Receipt(str(service.service_name), error)

    return send


class _Reasons(logging.Handler):
    """Finds out why a message was not sent, which Apprise only logs.

    Its log may quote the URL and the server's answer, so no text is taken from there.
    """

    last = ""

    def emit(self, record: logging.LogRecord) -> None:
        if reason := _reason_for(sys.exception()):
            self.last = reason
        elif record.levelno >= logging.WARNING and (status := _STATUS.search(record.getMessage())):
            self.last = _refused_with(int(status[1]))


def _call(url: str) -> Receipt:
    try:
        request = urllib.request.Request(url, headers={"User-Agent": f"nefia/{__version__}"})
        with urllib.request.urlopen(request, timeout=HEARTBEAT_SECONDS):
            return Receipt("heartbeat")
    except Exception as error:  # Its traceback would quote the URL.
        return Receipt(error=_reason_for(error) or f"the call has failed: {type(error).__name__}")


def _reason_for(error: BaseException | None) -> str:
    """Return the reason of the first cause that has a known one, or ""."""
    return next(filter(None, map(_known_reason, _causes(error))), "")


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(MAX_CAUSES):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def _known_reason(error: BaseException) -> str:
    match error:
        case urllib.error.HTTPError(code=code):
            return _refused_with(code)
        case smtplib.SMTPAuthenticationError():
            return "the mail server refuses the user or the password"
        case smtplib.SMTPRecipientsRefused():
            return "the mail server refuses the recipient"
        case smtplib.SMTPSenderRefused(smtp_code=code):
            return f"the mail server refuses the sender, or wants a login (code {code})"
        case smtplib.SMTPResponseException(smtp_code=code):
            return f"the mail server has answered with the code {code}"
        case smtplib.SMTPNotSupportedError():
            return "the mail server does not offer STARTTLS, or no login"
        case ssl.SSLCertVerificationError():
            return "the server's certificate is not trusted, or is for another name"
        case ssl.SSLError():
            return "the TLS handshake has failed"
        case socket.gaierror():
            return "the server's name cannot be resolved"
        case TimeoutError():
            return "the server does not answer"
        case OSError(errno=int(number)):
            return f"the connection has failed: {os.strerror(number).lower()}"
    return ""


def _refused_with(status: int) -> str:
    return f"the server has answered with the status {status}"


if __name__ == "__main__":
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(main()))
