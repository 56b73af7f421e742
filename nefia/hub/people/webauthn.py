"""WebAuthn's two ceremonies, by Yubico's fido2. The daemon imports this at a passkey's first use.

A challenge is its time, a nonce and a MAC of both. Nothing is stored for it, so strangers cannot
crowd out an administrator's. The state refuses one that is older than the passkey's last use.
"""

import hmac
import json
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any
from urllib.parse import urlsplit

import structlog
from fido2 import webauthn
from fido2.server import Fido2Server, reject_cross_origin

from nefia.api.hub.portal import refusal
from nefia.base.errors import NefiaError
from nefia.base.text import printable
from nefia.state.records import Grant, Identity, Passkey

CHALLENGE_MS = 5 * 60_000
TIME_BYTES = 8
NONCE_BYTES = 16
ID_CHARACTERS = 16
MAX_CAUSE_CHARACTERS = 200
HANDLE_BYTES = 64
VERIFIED = webauthn.UserVerificationRequirement.REQUIRED
"""A passkey is the only factor, so the authenticator must ask for a PIN or a fingerprint."""

_log = structlog.get_logger()


class RelyingParty:
    """The portal at `url`, at the cluster time `now`. `key` authenticates its challenges."""

    def __init__(self, url: str, key: bytes, now: int) -> None:
        self._host = urlsplit(url).hostname or ""
        self._key = key
        self._now = now
        self._server = Fido2Server(
            webauthn.PublicKeyCredentialRpEntity(name=self._host, id=self._host),
            verify_origin=lambda origin: origin == url,
            verify_top_origin=reject_cross_origin,
            timeout=CHALLENGE_MS,
        )

    def options(self, link: Grant | None, own: Sequence[Passkey]) -> str:
        """Begin a sign-in, or with a `link`, an enrolment for the holder of the passkeys `own`."""
        fresh = self._now.to_bytes(TIME_BYTES) + secrets.token_bytes(NONCE_BYTES)
        options, _ = self._begin(self._signed(fresh, link), link, own)
        return json.dumps(dict(options.public_key))

    def enrolled(self, answer: str, link: Grant) -> Passkey:
        """Verify an enrolment, and return its passkey."""
        with _refusing():
            given = webauthn.RegistrationResponse.from_dict(json.loads(answer))
            _, state = self._resume(given.response.client_data.challenge, link)
            data = self._server.register_complete(state, given)
        made = data.credential_data
        holder = Identity.local(link.name)
        assert made is not None
        return Passkey(_id_of(made.credential_id), holder, self._host, bytes(made), data.counter)

    def used(self, answer: str, known: Mapping[str, Passkey]) -> tuple[Passkey, int, int]:
        """Verify a sign-in. Return its passkey, the challenge's time and the signature counter."""
        with _refusing():
            given = webauthn.AuthenticationResponse.from_dict(json.loads(answer))
            challenged_ms, state = self._resume(given.response.client_data.challenge, None)
            if (passkey := known.get(_id_of(given.raw_id))) is None:
                raise refusal("no_passkey")
            credential = webauthn.AttestedCredentialData(passkey.credential)
            self._server.authenticate_complete(state, [credential], given)
        return passkey, challenged_ms, given.response.authenticator_data.counter

    def _begin(
        self, challenge: bytes, link: Grant | None, own: Sequence[Passkey] = ()
    ) -> tuple[Any, object]:
        if link is None:
            return self._server.authenticate_begin(user_verification=VERIFIED, challenge=challenge)
        name = link.name
        # An authenticator may reveal the handle without a PIN, so it must say nothing about the
        # person (WebAuthn, section 14.6.1). A sign-in goes by the credential's id.
        handle = secrets.token_bytes(HANDLE_BYTES)
        return self._server.register_begin(
            webauthn.PublicKeyCredentialUserEntity(name=name, id=handle, display_name=name),
            credentials=[webauthn.AttestedCredentialData(each.credential) for each in own],
            resident_key_requirement=webauthn.ResidentKeyRequirement.REQUIRED,
            user_verification=VERIFIED,
            challenge=challenge,
        )

    def _signed(self, fresh: bytes, link: Grant | None) -> bytes:
        """Append the MAC to a time and a nonce. An enrolment's MAC covers its link too."""
        link_hash = link.hash.encode() if link else b""
        return fresh + hmac.digest(self._key, fresh + link_hash, sha256)

    def _resume(self, challenge: bytes, link: Grant | None) -> tuple[int, object]:
        """Return when the challenge was issued, and the library's state for its ceremony."""
        issued_ms = int.from_bytes(challenge[:TIME_BYTES])
        genuine = self._signed(challenge[: TIME_BYTES + NONCE_BYTES], link)
        if not hmac.compare_digest(challenge, genuine) or self._now - issued_ms > CHALLENGE_MS:
            raise refusal("old_challenge")
        return issued_ms, self._begin(challenge, link)[1]


def _id_of(credential_id: bytes) -> str:
    return sha256(credential_id).hexdigest()[:ID_CHARACTERS]


@contextmanager
def _refusing() -> Iterator[None]:
    """The library's parsers raise all kinds of exceptions for a malformed answer."""
    try:
        yield
    except NefiaError, MemoryError:
        raise
    except Exception as error:
        _log.info("passkey_refused", cause=printable(repr(error), MAX_CAUSE_CHARACTERS))
        raise refusal("bad_passkey") from None
