"""The command for sealed secrets."""

from __future__ import annotations

from nefia.state.commands.command import Command
from nefia.state.records import SealedSecret


class StoreSecret(Command, frozen=True, tag=110):
    """Store a secret, or delete it if `sealed` is empty."""

    action = "store_secret"
    level = 5

    name: str
    sealed: bytes

    def check(self) -> None:
        SealedSecret(self.name, self.sealed).check()
