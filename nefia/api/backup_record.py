"""What the cluster knows of one backup.

A backup can be incomplete, as when it was made on a node without the CA key. Each missing part is a
`Lack`. `copy` means that nobody has confirmed yet that the file has arrived in a safe place.
"""

from collections.abc import Iterable
from typing import Literal, TypeAlias

from msgspec import Struct

Lack: TypeAlias = Literal["ca_key", "state", "push", "files", "copy"]

_LACKS = {
    "ca_key": "the CA key",
    "state": "the newest state",
    "push": "the newest configuration",
    "files": "some of the services' files",
    "copy": "a confirmed copy",
}


def describe_lacks(lacks: Iterable[str]) -> str:
    return " and ".join(_LACKS.get(each, each) for each in lacks)


class BackupRecord(Struct):
    """One run of `nefia backup`."""

    at: str
    """The time at which the backup was made, by the leader's clock."""
    node_id: str
    """The id of the member that has made the backup."""
    sha256: str
    """The SHA-256 of the backup's file."""
    complete: bool
    """True if the backup lacks nothing."""
    lacks: list[str]
    """The parts that the backup lacks: any of `ca_key`, `state`, `push`, `files` and `copy`."""

    @property
    def verdict(self) -> str:
        return "complete" if self.complete else f"lacks {describe_lacks(self.lacks)}"
