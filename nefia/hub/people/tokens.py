"""Keeps each person's refresh token in the vault, with what the next leader must know about it."""

from collections.abc import Iterable
from hashlib import sha256

import structlog
import trio
from attrs import frozen
from msgspec import Struct, msgpack

from nefia.base.errors import TooLarge
from nefia.hub.vault import Vault
from nefia.state.records import Identity

PREFIX = "openid/"

_log = structlog.get_logger()


class Token(Struct, frozen=True):
    """Only `secret` varies in size, so that a full vault takes every other change."""

    secret: str
    rotates: bool = True
    """The provider replaces the token at each refresh. That is assumed until a refresh keeps it."""
    may_be_spent: bool = False
    """It rotates, and was handed out for a refresh whose outcome is not stored."""
    refused_ms: float = 0.0
    """The cluster time at which the provider's answers began to take access from the person, or
    0. It starts over after an answer that takes nothing away."""


@frozen
class Tokens:
    """A token is found only under the issuer and the client that it was made for."""

    _vault: Vault
    _issuer: str
    _client_id: str

    def get(self, who: Identity) -> Token | None:
        stored = self._vault.get(self._name(who))
        return msgpack.decode(stored, type=Token) if stored else None

    async def put(self, who: Identity, token: Token | None) -> None:
        """A token that finds no room is lost, which must not stop a sign-in or a round."""
        try:
            await self._vault.put(self._name(who), msgpack.encode(token) if token else b"")
        except TooLarge as error:
            _log.warning("refresh_token_lost", person=who.id, error=error.message)

    async def usable_among(self, people: Iterable[Identity]) -> set[Identity]:
        usable = set()
        for who in people:
            await trio.lowlevel.checkpoint()  # There may be thousands to decrypt.
            if self.get(who):
                usable.add(who)
        return usable

    async def delete(self, people: Iterable[Identity]) -> None:
        for who in people:
            await trio.lowlevel.checkpoint()
            await self._vault.put(self._name(who), b"")

    async def keep_only(self, people: Iterable[Identity]) -> None:
        """Delete all other tokens, also those of another issuer or client."""
        for name in sorted({*self._vault.names(PREFIX)} - {*map(self._name, people)}):
            await self._vault.put(name, b"")

    def _name(self, who: Identity) -> str:
        owner = msgpack.encode((self._issuer, self._client_id, who.issuer, who.subject))
        return PREFIX + sha256(owner).hexdigest()
