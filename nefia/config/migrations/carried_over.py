"""Refuses two omissions in a service that may be older than 0.10.0, since they would change it.

Such a command could write anywhere without a data key, and would now be confined. Such an `openid`
block did without `recheck`, and would now ask the provider for offline access. For a newer service,
both omissions are valid.

0.10.0 has recorded the names of those services in the state directory. `join` and `restore` bring
that record along, and a new node writes an empty one.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TypeAlias

import msgspec

from nefia.base.atomic_files import write_atomically
from nefia.base.errors import Permission
from nefia.config.schema.portal import UNNAMED, PortalConfig
from nefia.config.schema.services import CommandConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding

FILE_NAME = "carried-over.json"
FILE_MODE = 0o600
"""A digest would let a reader test guessed passwords."""
LOG_NAME = "raft.db"

Record: TypeAlias = dict[str, list[str]] | None
"""The names of the older services, each with digests that only 0.10.0 reads. None means that any
service may be older: the node's data is older than the record, or the record is lost."""


def check_older_services(config: Config) -> Iterator[Finding]:
    record = read(config) if config.services else {}
    # 0.10.0 has refused a renamed command without a key, but has let a renamed portal go on.
    has_former_name = bool({*(record or ())} - {each.name for each in config.services})
    for number, service in enumerate(config.services):
        is_older = record is None or service.name in record
        if is_older and isinstance(service, CommandConfig) and not service.has_data_key:
            yield Finding(
                (f"services[{number}].data",),
                f"is missing, and {service.name} may be from before 0.10.0, when a command could "
                "write anywhere; name each directory that it writes to in data, shared_data or "
                "accept_local_data (docs/guides/data.md). If it stores nothing, give it an empty "
                "accept_local_data",
            )
        openid = service.openid if isinstance(service, PortalConfig) else None
        if (is_older or has_former_name) and openid and openid.recheck == UNNAMED:
            yield Finding(
                (f"services[{number}].openid.recheck",),
                f"is missing, and {service.name} may be from before 0.10.0, when that meant no "
                "recheck; allow offline access at the provider, write recheck: 1h, and have "
                'everybody sign in within a week. To do without, write recheck: ""',
            )


def read(config: Config) -> Record:
    """Return this node's record."""
    # A new node writes its record before its log, so look at them in the other order.
    has_data = os.path.exists(config.data_dir / LOG_NAME)
    try:
        return msgspec.json.decode((config.state_dir / FILE_NAME).read_bytes(), type=Record)
    except FileNotFoundError, NotADirectoryError:
        return None if has_data else {}
    except PermissionError:
        return {}  # This user does not run the daemon, and so starts no service.
    except OSError, msgspec.DecodeError:
        return None


def write(state_dir: Path, record: Record) -> None:
    """Replace this node's record. Raises Permission."""
    path = state_dir / FILE_NAME
    try:
        write_atomically(path, msgspec.json.encode(record), FILE_MODE, owner_of=state_dir)
    except OSError as error:
        raise Permission(f"{path} cannot be written: {error.strerror}") from None


def mark_if_new(config: Config) -> None:
    """Give a new node the empty record, before its data directory is made. Raises Permission."""
    if read(config) == {} and not (config.state_dir / FILE_NAME).exists():
        write(config.state_dir, {})
