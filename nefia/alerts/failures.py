"""Says why a message was not sent, in nefia's own words.

An exception's text may quote the URL or the server's answer, so none of it is passed on.
"""

import os
import re
import socket
import ssl
import urllib.error
from collections.abc import Iterator
from typing import NamedTuple

MAX_CAUSES = 10
TEMPORARY_STATUSES = (408, 425, 429)
"""The statuses below 500 that ask the client to try again."""
CONTENT_STATUSES = (400, 413, 414, 422)
"""The statuses with which a server refuses one message, while it may take the next."""
CERTIFICATE_FAULTS = {10: "has expired", 62: "is for another name", 64: "is for another address"}
"""By OpenSSL's X509_V_ERR_ numbers."""

_TUNNEL = re.compile(r"Tunnel connection failed: (\d{3})")
"""How http.client and urllib3 report a proxy's answer to CONNECT."""


class Failure(NamedTuple):
    """The flags are those of `Receipt`."""

    reason: str
    is_final: bool = False
    is_about_content: bool = False


def of_status(status: int) -> Failure:
    return Failure(
        f"the server has answered with the status {status}",
        is_final=status < 500 and status not in TEMPORARY_STATUSES,
        is_about_content=status in CONTENT_STATUSES,
    )


def of_exception(error: BaseException | None) -> Failure | None:
    """Return the failure of the first cause that is of a known kind."""
    return next(filter(None, map(_known, _causes(error))), None)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(MAX_CAUSES):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def _known(error: BaseException) -> Failure | None:
    if tunnel := _TUNNEL.search(str(error)):
        return Failure(f"the proxy has answered with the status {tunnel[1]}")
    if type(error).__name__ == "ProxyError":  # A heartbeat works without requests installed.
        return Failure("the proxy cannot be reached")
    match error:
        case urllib.error.HTTPError(code=code):
            return of_status(code)
        case ssl.SSLCertVerificationError(verify_code=code) if code in CERTIFICATE_FAULTS:
            return Failure(f"the server's certificate {CERTIFICATE_FAULTS[code]}")
        case ssl.SSLCertVerificationError():
            return Failure("the server's certificate is not trusted")
        case ssl.SSLError():
            return Failure("the TLS handshake has failed")
        case socket.gaierror():
            return Failure("the server's name cannot be resolved")
        case TimeoutError():
            return Failure("the server does not answer")
        case OSError(errno=int(number), filename=None):  # A file's error has its name.
            return Failure(f"the connection has failed: {os.strerror(number).lower()}")
    return None
