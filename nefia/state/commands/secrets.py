"""The commands for secrets that the next leader needs, such as a refresh token.

The log holds them only *sealed*: encrypted with a key that derives from the hub's private key. When
the hub gets a new key, the leader seals them again.
"""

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
    """One secret, sealed with the hub's former key (`old`) and with its present key (`new`)."""

    name: str
    old: bytes
    new: bytes


class Reseal(Command, frozen=True, tag=200):
    """Replace each sealed value that is still `old`. A value that has changed meanwhile stays."""

    action = "reseal"
    level = 6

    service: str
    """The tunnel whose preshared keys these are. Each seal's name is then a peer's public key.

    If it is "", each seal names a `SealedSecret` instead.
    """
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
