"""`python -m nefia.alerts.sender`: reads an `Order`, performs it, and prints a `Receipt`.

It loads its code as root, since nefia may be installed below /root. It then becomes `nobody`,
before it parses the URL or talks to any server.
"""

import logging
import os
import pwd
import re
import signal
import ssl
import sys
import urllib.request
from importlib import import_module
from typing import Any

import msgspec

from nefia import __version__
from nefia.alerts import failures, mail
from nefia.alerts.delivery import SEND_SECONDS, Order, Receipt
from nefia.alerts.failures import Failure
from nefia.alerts.message import Message
from nefia.alerts.targets import Targets
from nefia.base.privileges import drop_privileges
from nefia.base.text import printable
from nefia.tls.https import CA_DIRECTORY, accept_private_cas, machine_bundle

ACCOUNT = "nobody"
HEARTBEAT_SECONDS = 10.0
LATE_IMPORTS = ("encodings.idna", "netrc")
MAX_ERROR_CHARACTERS = 300
NOT_INSTALLED = "Apprise is not installed; install nefia with its extra, as nefia[alerts]"
UNKNOWN_URL = "Apprise does not understand the URL; docs/operate/alerts.md has examples"

_STATUS = re.compile(r"(?:error=|status(?: code)?[ =:]+|HTTP )([1-5]\d\d)\b", re.IGNORECASE)
"""How Apprise's plugins log a refusal that the status of HTTP does not show."""


def main() -> Receipt:
    signal.alarm(SEND_SECONDS)
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=Order)
    _verify_like_curl()
    try:
        if order.message:
            _load_apprise()
    except ImportError:
        return Receipt(error=NOT_INSTALLED, reached=order.reached)
    for module in LATE_IMPORTS:
        import_module(module)
    try:
        drop_privileges(pwd.getpwnam(ACCOUNT) if os.geteuid() == 0 else None)
    except KeyError, OSError:
        return Receipt(error=f"the sender cannot become the user {ACCOUNT}", reached=order.reached)
    return _Attempt(order).send(order.message) if order.message else _call(order.url)


def _verify_like_curl() -> None:
    """Apprise's plugins make their own TLS contexts, so each is adjusted when it is used."""
    wrap_socket = ssl.SSLContext.wrap_socket

    def adjusted(context: ssl.SSLContext, *args: Any, **options: Any) -> ssl.SSLSocket:
        accept_private_cas(context)
        return wrap_socket(context, *args, **options)

    ssl.SSLContext.wrap_socket = adjusted  # type: ignore[method-assign,assignment]
    if bundle := machine_bundle():
        os.environ.update(SSL_CERT_FILE=bundle, SSL_CERT_DIR=CA_DIRECTORY)
    # requests would trust only its own list of CAs, and not a company's.
    trusted = ssl.get_default_verify_paths()
    if bundle := trusted.cafile or trusted.capath:
        os.environ["REQUESTS_CA_BUNDLE"] = bundle


def _load_apprise() -> None:
    """Import all of Apprise. Raises ImportError."""
    from apprise.manager_plugins import NotificationManager

    NotificationManager().load_modules()  # type: ignore[no-untyped-call]


class _Attempt(logging.Handler):
    """Sends one message, and finds out why that fails, which Apprise only logs.

    Each of its warnings is explained by the HTTP request before it, or by the exception that it is
    handling. Its other records concern troubles that it overcomes, such as a missing file. The log
    may quote the URL and the server's answer, so no text is taken from there.
    """

    def __init__(self, order: Order) -> None:
        super().__init__()
        self._url = order.url
        self._mail_url = mail.MailUrl(order.url)
        self._mail_mode = ""
        """One of `mail.MODES`, or "" for any other service."""
        self._targets = Targets(order.url, order.reached, self._print_progress)
        self._failures: list[Failure] = []
        self._last_request: Failure | None = None
        """How the last HTTP request has failed, until a warning has been explained by it."""
        self._mistakes: list[Failure] = []
        """What keeps a mail from a recipient, although Apprise may report success."""

    def send(self, message: Message) -> Receipt:
        import apprise
        from apprise.plugins.email import NotifyEmail

        logger = logging.getLogger("apprise")
        logger.setLevel(logging.DEBUG)
        logger.addHandler(self)
        # Without these, a chat would show Apprise's name and load its pictures.
        asset = apprise.AppriseAsset(
            app_id="nefia", app_desc="nefia", image_url_mask="", image_url_logo="", async_mode=False
        )
        if (service := apprise.Apprise.instantiate(self._url, asset=asset)) is None:
            return self._receipt("", self._mistakes or [Failure(UNKNOWN_URL)])
        service.optional = False  # With ?optional=yes, Apprise would call a failure a success.
        if isinstance(service, NotifyEmail):
            self._mail_mode = str(service.secure_mode)
            self._targets.follow_mail()
            self._mistakes += self._mail_url.lost_recipients()
        else:
            self._targets.follow_plugin(service)
            self._follow_requests()
        is_sent = apprise.Apprise(service, asset=asset).notify(
            message.body, message.title, message.tone, body_format=apprise.NotifyFormat.TEXT
        )
        found = [*self._mistakes]
        if not is_sent:
            found += self._refusals() + self._failures
            if self._last_request and not found:  # The plugin has given no warning.
                found.append(self._last_request)
            found = found or [Failure("the service has not accepted the message")]
        return self._receipt(str(service.service_name), found)

    def _follow_requests(self) -> None:
        """Note the real outcome of each request. A plugin may log the service's own code."""
        import requests

        send = requests.Session.send

        def noting(session: requests.Session, *args: Any, **options: Any) -> requests.Response:
            try:
                response = send(session, *args, **options)
            except Exception as error:
                self._last_request = failures.of_exception(error)
                raise
            self._last_request = None if response.ok else failures.of_status(response.status_code)
            return response

        requests.Session.send = noting  # type: ignore[method-assign,assignment]

    def emit(self, record: logging.LogRecord) -> None:
        error = sys.exception()
        is_warning = record.levelno >= logging.WARNING
        if not (is_warning or self._mail_mode):  # A mail's refusal is only logged for debugging.
            return
        warning = record.getMessage() if is_warning else ""
        failure = (
            self._last_request
            or self._mail_url.failure(error, self._mail_mode)
            or failures.of_exception(error)
        )
        self._last_request = None
        if failure:
            self._failures.append(failure)
        elif mistake := mail.invalid_address(warning):
            self._mistakes.append(mistake)
        elif not self._mail_mode and (status := _STATUS.search(warning)):
            self._failures.append(failures.of_status(int(status[1])))

    def _refusals(self) -> list[Failure]:
        refused = [(mail.abbreviated(to), code) for to, code in self._targets.refused.items()]
        if self._targets.reached:
            return [mail.refusal_of(whom, code) for whom, code in refused]
        return [self._mail_url.refusal(whom, code, self._mail_mode) for whom, code in refused[:1]]

    def _receipt(self, service: str, found: list[Failure]) -> Receipt:
        reached = tuple(self._targets.reached)
        if not found:
            return Receipt(service, reached=reached)
        error = "; ".join(dict.fromkeys(each.reason for each in found))
        if not reached:
            error = self._mail_url.mistake() or error
        elif not self._mail_mode:
            whom = " and ".join(self._targets.missing()) or "some of the URL's targets"
            error = f"for {whom}, {error}"
        return Receipt(
            service,
            printable(error, MAX_ERROR_CHARACTERS),
            reached,
            is_final=all(each.is_final for each in found),
            is_about_content=any(each.is_about_content for each in found),
        )

    def _print_progress(self) -> None:
        """The next target may hang until the alarm ends this process."""
        _print(Receipt(error="the sender has not finished", reached=tuple(self._targets.reached)))


def _call(url: str) -> Receipt:
    try:
        request = urllib.request.Request(url, headers={"User-Agent": f"nefia/{__version__}"})
        with urllib.request.urlopen(request, timeout=HEARTBEAT_SECONDS):
            return Receipt("heartbeat")
    except Exception as error:  # Its traceback would quote the URL.
        unknown = Failure(f"the call has failed: {type(error).__name__}")
        return Receipt(error=(failures.of_exception(error) or unknown).reason)


def _print(receipt: Receipt) -> None:
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(receipt) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    _print(main())
