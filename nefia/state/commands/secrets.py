"""The commands for sealed secrets."""

from __future__ import annotations

from nefia.state.commands.command import Command, CommandPart
from nefia.state.records import SealedSecret
from nefia.state.validation import between, printable

MAX_RESEALED = 200


class StoreSecret(Command, frozen=True, tag=110):
    """Store a secret, or delete it if `sealed` is empty."""

    action = "store_secret"
    level = 5

    name: str
    sealed: bytes

    def check(self) -> None:
        SealedSecret(self.name, self.sealed).check()


class NewSeal(CommandPart, frozen=True):
    """One secret, as a former key of the hub and as its present key seal it."""

    name: str
    old: bytes
    new: bytes


class Reseal(Command, frozen=True, tag=200):
    """Replace each sealed value that is still `old`. One that has changed meanwhile stays."""

    action = "reseal"
    level = 6

    service: str
    """The names are public keys of this tunnel's peers. If it is "", they name `SealedSecret`s."""
    seals: tuple[NewSeal, ...]

    def check(self) -> None:
        printable("service", self.service)
        between("seals", len(self.seals), 0, MAX_RESEALED)
        for each in self.seals:
            SealedSecret(each.name, each.new).check()
            # A seal keeps the size, so no limit of the state can be exceeded.
            between("the size of a secret", len(each.new), len(each.old), len(each.old))

    @property
    def weight(self) -> int:
        return max(len(self.seals), 1)
