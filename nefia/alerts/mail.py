"""Finds the real cause when a mail is not sent, which is more often in the URL than at the server.

Apprise parses nearly anything: it takes the rest of a password for the server's name, for example.
Such a mistake is named only after a failure. But if Apprise silently leaves out a recipient,
that is reported even though the mail was sent.
"""

import re
import smtplib
import ssl
from collections.abc import Iterator
from urllib.parse import parse_qs, unquote

from nefia.alerts.failures import Failure

SCHEMES = ("mailto", "mailtos")
MISTAKEN_SCHEMES = ("smtp", "smtps", "mail", "mails", "email")
MODES = ("insecure", "ssl", "starttls")
PLAIN_PORTS = ("", "25", "587")
"""The ports that never begin with TLS. Without mode=ssl, the default is one of them."""
READING_PORTS = (110, 143, 993, 995)
MAX_PORT = 65535
WANTS_TLS_OR_LOGIN = 530
RELAY_DENIED = 554
SHOWN_CHARACTERS = 2
"""How much of a mailbox's name is shown. For a pager's gateway, the whole name is a key."""
ESCAPES = "write @ as %40, : as %3A, / as %2F, ? as %3F, # as %23 and % as %25"
INVALID_RECIPIENT = Failure("a recipient in the URL is no valid mail address", is_final=True)
REPEATED_OPTION = Failure(
    "the URL repeats to=, cc= or bcc=, and only the last counts; join the addresses with commas",
    is_final=True,
)


class MailUrl:
    """A URL as its author has written it. No method returns any part of its login."""

    def __init__(self, url: str) -> None:
        scheme, _, self._rest = url.partition("://")
        self._scheme = scheme.lower()
        authority: str = re.split("[/?#]", self._rest)[0]
        self._login, _, server = authority.rpartition("@")
        self._port = server.rpartition("]")[2].partition(":")[2]
        self._query = self._rest.partition("?")[2]
        self._options = parse_qs(self._query.lower())
        self._has_login = ":" in self._login or bool({"pass", "password"} & self._options.keys())

    def mistake(self) -> str:
        """Return what is wrong with the URL whatever the server does, or ""."""
        if self._scheme in MISTAKEN_SCHEMES:
            return "a URL for mail begins with mailtos://, or with mailto:// if there is no TLS"
        if self._scheme not in SCHEMES:
            return ""
        if not self._query and re.search("&(to|from|mode)=", self._rest):
            return "the URL's options must begin with ?"
        return self._mistake_in_login() or self._mistake_in_options() or self._mistake_in_port()

    def _mistake_in_login(self) -> str:
        # A /, ? or # in the password ends the login early, and the password looks like a port.
        before_options = re.split(r"\?\w+=", self._rest)[0]
        expected_at_signs = 1 if self._login else 0
        is_cut = not self._has_valid_port and before_options.count("@") > expected_at_signs
        if "@" in self._login or self._login.count(":") > 1 or is_cut:
            return f"the URL's user or password has a special character; {ESCAPES}"
        return ""

    def _mistake_in_options(self) -> str:
        if re.search(r"\?(to|from|mode)=", self._query):
            return "the URL has a second ?; join its options with &"
        if self._options.get("mode", MODES)[-1] not in MODES:
            return "mode= takes ssl, starttls or insecure"
        if not self._login and "user" not in self._options and not self._has_sender:
            return "the URL names no sender; add from=ADDRESS"
        return ""

    def _mistake_in_port(self) -> str:
        if not self._has_valid_port:
            return f"the URL's port is no number from 1 to {MAX_PORT}"
        if self._port and int(self._port) in READING_PORTS:
            return "the URL's port is one for reading mail; mail is sent to port 587, 465 or 25"
        return ""

    @property
    def _has_valid_port(self) -> bool:
        return not self._port or (self._port.isdecimal() and 0 < int(self._port) <= MAX_PORT)

    @property
    def _has_sender(self) -> bool:
        return any("@" in each for each in self._options.get("from", ()))

    def lost_recipients(self) -> Iterator[Failure]:
        """Yield the mistakes for which Apprise leaves out a recipient without a word."""
        for values in (self._options.get(name, []) for name in ("to", "cc", "bcc")):
            if len({*values}) > 1:
                yield REPEATED_OPTION
            # In "Doe, Jane <jane@example.com>", a comma separates no addresses.
            items = [it for value in values if "<" not in value for it in value.split(",")]
            if any(each.strip() and "@" not in unquote(each) for each in items):
                yield INVALID_RECIPIENT

    def failure(self, error: BaseException | None, mode: str) -> Failure | None:
        """Explain an exception of smtplib. `mode` is the one of `MODES` that was used."""
        match error:
            case smtplib.SMTPDataError(smtp_code=code):
                reason = f"the mail server refuses the message (code {code}){self._sender_advice}"
                return Failure(reason, is_final=code >= 500, is_about_content=code >= 500)
            case smtplib.SMTPSenderRefused(smtp_code=code):
                return self.refusal("the sender", code, mode)
            case smtplib.SMTPAuthenticationError(smtp_code=code) if code >= 500:
                return Failure("the mail server refuses the user or the password")
            case smtplib.SMTPServerDisconnected():
                reason = "the mail server accepts the connection, but hangs up or does not answer"
                if mode != "ssl" and self._port not in PLAIN_PORTS:
                    reason += "; a port that begins with TLS, as 465 does, needs mode=ssl"
                return Failure(reason)
            case smtplib.SMTPResponseException(smtp_code=code):
                return Failure(f"the mail server has answered with the code {code}")
        reason = _wrong_mode(error, mode)
        return Failure(reason) if reason else None

    def refusal(self, whom: str, code: int, mode: str) -> Failure:
        """Explain why no mail at all is taken. Postfix refuses a sender only at the recipient."""
        if code == WANTS_TLS_OR_LOGIN and mode == "insecure":
            advice = "; it wants TLS or a login, as in mailtos://USER:PASSWORD@SERVER"
        elif code in (WANTS_TLS_OR_LOGIN, RELAY_DENIED) and not self._has_login:
            advice = "; if it wants a login, put USER:PASSWORD@ before its name"
        else:
            advice = self._sender_advice
        plain = refusal_of(whom, code)
        return plain._replace(reason=plain.reason + advice)

    @property
    def _sender_advice(self) -> str:
        return "" if self._has_sender else "; the URL names no sender, so add from=ADDRESS"


def _wrong_mode(error: BaseException | None, mode: str) -> str:
    """Return how the URL and the server disagree about TLS, or ""."""
    match error:
        case smtplib.SMTPNotSupportedError() if "STARTTLS" in str(error):
            return "the mail server offers no STARTTLS; mailto:// sends without TLS"
        case smtplib.SMTPNotSupportedError() if mode == "insecure":
            return "the mail server offers no login without TLS; begin the URL with mailtos://"
        case smtplib.SMTPNotSupportedError():
            return "the mail server offers no login on this port; leave it out, or try port 587"
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER" | "RECORD_LAYER_FAILURE") if mode == "ssl":
            return "this port of the mail server does not begin with TLS; use mode=starttls"
    return ""


def invalid_address(warning: str) -> Failure | None:
    """Recognize the warnings that Apprise logs for an address that it cannot parse."""
    if re.match(r"Dropped invalid (To|(Blind )?Carbon Copy) email", warning):
        return INVALID_RECIPIENT
    if warning.startswith("Invalid ~From~ email"):
        return Failure("the URL has no valid sender; check the server's name and from=ADDRESS")
    return None


def refusal_of(whom: str, code: int) -> Failure:
    return Failure(f"the mail server refuses {whom} (code {code})", is_final=code >= 500)


def abbreviated(address: str) -> str:
    """Return enough of an address for its owner's colleagues, such as "bo...@example.com"."""
    mailbox, _, domain = address.rpartition("@")
    return f"{mailbox[:SHOWN_CHARACTERS]}...@{domain}"
