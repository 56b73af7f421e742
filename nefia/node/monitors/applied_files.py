"""Remembers the services' files as they were last *applied* on this node: its version of them.

Suppose that a refused push has left new code on a standby, and that the standby takes over. Its
disk says nothing about what should run. So the node keeps the digest that each file had at the last
push or reload, and a file with another digest is an *edit*.

The digests outlast the daemon, or a reboot would turn such leftovers into the version.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from nefia.base.errors import Permission
from nefia.tls.keystore import write_file

FILE_NAME = "applied-files.json"
"""It is in the state directory. Its digests have no salt, so only the daemon may read it."""


class AppliedFiles:
    """The digests of the files by their keys, as `node.settings.file_digests` makes them."""

    def __init__(self, on_disk: Mapping[str, str], saved: Mapping[str, str]) -> None:
        self._on_disk = on_disk
        self.digests = {key: saved.get(key, digest) for key, digest in on_disk.items()}

    def see(self, on_disk: Mapping[str, str]) -> None:
        """Take a new reading. A file that is seen for the first time is no edit."""
        self._on_disk = on_disk
        self.digests = {**on_disk, **self.digests}

    def apply(self, keys: Iterable[str]) -> None:
        """Make these files a part of the version, as they were last seen."""
        self.digests = self.digests | {it: self._on_disk[it] for it in keys if it in self._on_disk}

    @property
    def replaced_by_edits(self) -> dict[str, str]:
        """The applied digest of each file that has been edited since."""
        edited = (key for key, digest in self._on_disk.items() if digest != self.digests[key])
        return {key: self.digests[key] for key in edited}


def read_applied(state_dir: Path) -> dict[str, str]:
    """Return the saved digests. Without any, the files on disk count as applied. Blocks."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode((state_dir / FILE_NAME).read_bytes(), type=dict[str, str])
    return {}


def save_applied(state_dir: Path, digests: Mapping[str, str]) -> None:
    """Save the digests if they have changed, and if the disk allows it. Blocks."""
    if digests != read_applied(state_dir):
        with suppress(Permission):
            write_file(state_dir / FILE_NAME, json.dumps(digests).encode(), 0o600)
