"""Talks to an ACME server (RFC 8555) through certbot's library. All requests block.

The library's own loops begin at a new order. `advance` goes on from any state of an order, so that
a new leader finishes the one that the last has begun.
"""

import math
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from importlib import import_module
from ssl import SSLContext
from typing import Any

import requests
from acme import challenges, client, crypto_util, errors, messages
from josepy.b64 import b64encode
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWK
from requests.adapters import HTTPAdapter

from nefia import __version__
from nefia.config.schema.portal import AcmeConfig
from nefia.tls.openssl import ec, serialization, x509

REQUEST_SECONDS = 30

# The libraries import these late, when the portal may be unable to read its installation.
import_module("netrc")
import_module("cryptography.hazmat.backends.openssl")


def new_key() -> str:
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    key = ec.generate_private_key(ec.SECP256R1())
    return key.private_bytes(*form, serialization.NoEncryption()).decode()


def thumbprint(account_key: str) -> str:
    return b64encode(JWK.load(account_key.encode()).thumbprint()).decode()


class _Renewal(messages.NewOrder):
    """The library's order lacks this field."""

    replaces: str = field("replaces")


def _certificate_id(certificate: str) -> str:
    """Return the name that RFC 9773 gives a certificate, or "" if it can have none."""
    try:
        leaf = x509.load_pem_x509_certificate(certificate.encode())
        issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except ValueError, x509.ExtensionNotFound:
        return ""
    if issuer.key_identifier is None:
        return ""
    serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, signed=True)
    return f"{b64encode(issuer.key_identifier).decode()}.{b64encode(serial).decode()}"


class AcmeClient:
    """One attempt to get a certificate for `host`. It raises whatever the libraries raise."""

    def __init__(self, config: AcmeConfig, trust: SSLContext, host: str) -> None:
        self._config = config
        self._host = host
        self._net = client.ClientNetwork(
            alg=ES256, user_agent=f"nefia/{__version__}", timeout=REQUEST_SECONDS
        )
        self._net.session.mount("https://", _Trusting(trust))
        self._net.session.hooks["response"].append(self._note)
        self._status = 0
        self.date = time.time()
        """The CA's time at its last answer."""
        self.pause_seconds = 0.0
        """The `Retry-After` of that answer."""

    def _note(self, response: requests.Response, **_: object) -> None:
        """Keep what the library's errors leave out."""
        self._status = response.status_code
        self.pause_seconds = 0.0
        with suppress(ValueError):
            self.date = parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
        with suppress(ValueError):
            if (text := response.headers.get("Retry-After", "")).isdecimal():
                self.pause_seconds = int(text)
            else:
                self.pause_seconds = parsedate_to_datetime(text).timestamp() - self.date

    def _read_directory(self) -> None:
        directory = client.ClientV2.get_directory(self._config.directory, self._net)
        self._client = client.ClientV2(directory, self._net)

    def seconds_until_renewal(self, certificate: str) -> float:
        """Ask when the CA wants a certificate renewed (ARI, RFC 9773). It needs no account.

        The answer is a random moment in the CA's window, counted by the CA's clock. It is infinite
        if the CA gives no advice.
        """
        self._read_directory()
        moment, _ = self._client.renewal_time(certificate.encode())
        return moment.timestamp() - self.date if moment else math.inf

    def sign_in(self, account_key: str) -> None:
        """Find the account of this key, or create it."""
        self._key = self._net.key = JWK.load(account_key.encode())
        self._read_directory()
        email = self._config.email or None
        new = messages.NewRegistration.from_data(email=email, terms_of_service_agreed=True)
        try:
            self._client.new_account(new)
        except errors.ConflictError as known:
            self._net.account = messages.RegistrationResource(uri=known.location, body=new)

    def order(self, certificate: str = "") -> str:
        """Return the URL of a new order.

        It names the `certificate` that it replaces (RFC 9773), which may exempt it from the CA's
        rate limits. A CA refuses that for a certificate that another order has replaced, or that it
        has not issued to this account. A plain order follows then.
        """
        name = messages.Identifier(typ=messages.IDENTIFIER_FQDN, value=self._host)
        if self._has_renewal_info() and (replaced := _certificate_id(certificate)):
            try:
                return self._order(_Renewal(identifiers=[name], replaces=replaced))
            except errors.Error as error:
                if self.is_transient(error):
                    raise
        return self._order(messages.NewOrder(identifiers=[name]))

    def _has_renewal_info(self) -> bool:
        return "renewalInfo" in self._client.directory.to_partial_json()

    def _order(self, new: messages.NewOrder) -> str:
        return self._post(self._client.directory["newOrder"], new).headers["Location"]

    def advance(self, url: str, key: str) -> str:
        """Take the next step of an order. Return the chain for `key` once it is issued, else ""."""
        order = messages.Order.from_json(self._post(url).json())
        if order.status == messages.STATUS_VALID:
            return self._post(order.certificate).text
        if order.status == messages.STATUS_READY:
            csr = crypto_util.make_csr(key.encode(), [self._host])
            self._client.begin_finalization(messages.OrderResource(body=order, csr_pem=csr))
        elif order.status != messages.STATUS_PROCESSING:
            self._authorize(order.authorizations[0])
            if order.status != messages.STATUS_PENDING:
                raise errors.Error(f"the order is {order.status.name}: {order.error or 'no cause'}")
        return ""

    def _authorize(self, url: str) -> None:
        authorization = messages.Authorization.from_json(self._post(url).json())
        for each in authorization.challenges:
            if not isinstance(each.chall, challenges.HTTP01):
                continue
            if each.status == messages.STATUS_INVALID:
                cause = each.error.detail if each.error else "no cause"
                raise errors.Error(f"the CA did not find this portal at {self._host}:80 ({cause})")
            if each.status == authorization.status == messages.STATUS_PENDING:
                self._client.answer_challenge(each, each.response(self._key))

    def _post(self, url: str, body: object = None) -> requests.Response:
        return self._net.post(url, body, new_nonce_url=self._client.directory["newNonce"])

    def is_transient(self, error: Exception) -> bool:
        """Tell whether the order may still succeed after this error."""
        is_busy = self._status == HTTPStatus.TOO_MANY_REQUESTS or self._status >= 500
        return is_busy or isinstance(error, requests.RequestException | TimeoutError)

    def explain(self, error: BaseException) -> str:
        if isinstance(error, messages.Error):
            return f"the CA answered {error.code or self._status}: {error.detail}"
        if isinstance(error, errors.ClientError):
            return f"{self._config.directory} gave no ACME answer, with HTTP status {self._status}"
        if isinstance(error, requests.RequestException):
            while error.__context__:
                error = error.__context__
            return f"{self._config.directory} cannot be reached: {error}"
        return str(error) or type(error).__name__

    def close(self) -> None:
        self._net.session.close()


class _Trusting(HTTPAdapter):
    """Verifies by a context alone. requests would open a file of CAs, which the portal may not."""

    def __init__(self, trust: SSLContext) -> None:
        super().__init__()
        self._trust = trust

    def build_connection_pool_key_attributes(self, *args: Any, **kwargs: Any) -> Any:
        host, _ = super().build_connection_pool_key_attributes(*args, **kwargs)
        return host, {"ssl_context": self._trust, "cert_reqs": "CERT_REQUIRED"}

    def cert_verify(self, *args: Any, **kwargs: Any) -> None:
        """Leave the connection with the context's CAs."""
