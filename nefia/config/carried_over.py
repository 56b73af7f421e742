"""Decides which services ran before the upgrade to 0.10.0, and so go on as they did.

A command that starts containers needs `accept_unfenced`, for example. The operator cannot add that
key beforehand, since 0.9.0 refuses it, and an upgrade must stop no service. So such a service is
*carried over*: it runs without the key, and status has a fault once the key can be used.

At the end of the upgrade, each daemon records these services in its state directory, with a digest
of their settings in each stored version (`daemon.carrying_over`). `join` and `restore` bring that
record along. It loses no entry afterwards, so a rollback to the old settings works too.
"""

from __future__ import annotations

import json
import os
from collections.abc import Container, Iterable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import TypeAlias

import msgspec

from nefia.base.atomic_files import write_atomically
from nefia.base.errors import Permission
from nefia.config.kinds import missing_keys
from nefia.config.schema.reactor import Template
from nefia.config.schema.service_base import Origin
from nefia.config.schema.services import ServiceConfig
from nefia.config.schema.top_level import Config

FILE_NAME = "carried-over.json"
"""The name is the format's version. Another format needs another, such as `carried-over.2.json`."""
FILE_MODE = 0o600
"""A digest would let a reader test guessed passwords."""
LOG_NAME = "raft.db"
ANY_SETTINGS = "*"
"""In place of the digests, for a service of which this node has learned only the name."""

Record: TypeAlias = dict[str, list[str]] | None
"""The digests of each service that is carried over, by its name. None means that the services are
those of an earlier release, and that no daemon has recorded them yet."""


def origin_of(written: Mapping[str, object], record: Record) -> Origin:
    """Return whether the service with these settings ran before the upgrade."""
    name = str(written.get("name"))
    if record is None or {digest_of(written), ANY_SETTINGS} & {*record.get(name, ())}:
        return Origin.CARRIED_OVER
    is_renamed = any(digest_of({**written, "name": old}) in record[old] for old in record)
    return Origin.CHANGED if name in record or is_renamed else Origin.NEW


def digest_of(written: Mapping[str, object]) -> str:
    """Return a digest of a service's keys as the file has them, so that no default counts.

    Paths are left out, since `join` and a push rewrite them.
    """
    text = json.dumps(written, sort_keys=True, default=_as_json)
    return sha256(text.encode()).hexdigest()


def _as_json(value: object) -> object:
    return value.parts if isinstance(value, Template) else None


def read(config: Config) -> Record:
    """Return this node's record."""
    path = config.state_dir / FILE_NAME
    # A new node writes its record before its log, so look at them in the other order.
    has_data = os.path.exists(config.data_dir / LOG_NAME)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Record)
    except (FileNotFoundError, NotADirectoryError):
        return None if has_data else {}
    except (OSError, msgspec.DecodeError):
        # Either this user does not run the daemon, or the daemon must start and record them again.
        return None


def write(state_dir: Path, record: Record) -> None:
    """Replace this node's record. Raises Permission."""
    path = state_dir / FILE_NAME
    try:
        write_atomically(path, msgspec.json.encode(record), FILE_MODE, owner_of=state_dir)
    except OSError as error:
        raise Permission(f"{path} cannot be written: {error.strerror}") from None


def settle(
    config: Config, earlier: Iterable[ServiceConfig] = (), only: Container[str] | None = None
) -> None:
    """Record the services that are carried over, unless that has been done. Raises NefiaError.

    `earlier` are the services of the stored versions, and `only` limits the names. On a new node,
    call this before the data directory is made, or the node would pass for an upgraded one.
    """
    if read(config) is None:
        digests: dict[str, set[str]] = {}
        for each in (*config.services, *earlier):
            if (only is None or each.name in only) and missing_keys([each]):
                digests.setdefault(each.name, set()).add(each.digest)
        write(config.state_dir, {name: sorted(found) for name, found in digests.items()})
    elif not (config.state_dir / FILE_NAME).exists():
        write(config.state_dir, {})
