"""`nefia guard`: read what a guard has to know at its start, and become one."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec
from attrs import frozen

from nefia.base.errors import InvalidConfiguration
from nefia.base.linux import memfd_create
from nefia.base.system import own_program
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.config import EXTERNAL_KINDS, Config
from nefia.guard import NODE_ID
from nefia.guard.ipc import Section
from nefia.guard.kinds.factory import to_section


@frozen
class GuardSettings:
    """`services` are those whose leftovers it removes before a daemon has named its own."""

    node_id: str
    state_dir: str
    services: list[Section]

    @classmethod
    def of(cls, config: Config) -> GuardSettings:
        sections = [to_section(each) for each in config.services if each.kind in EXTERNAL_KINDS]
        return cls(config.node_id, str(config.state_dir), sections)


def become_guard(setup: Setup) -> NoReturn:
    """Raises InvalidConfiguration and Permission."""
    runtime = os.environ.get("RUNTIME_DIRECTORY")  # systemd.exec(5)
    if runtime:
        settings = _read_or_recall(setup, Path(runtime, "settings.json"))
    else:
        settings = GuardSettings.of(setup.load())
    Path(settings.state_dir).mkdir(mode=0o700, parents=True, exist_ok=True)
    services = memfd_create("services")
    os.write(services, msgspec.json.encode(settings.services))
    os.lseek(services, 0, os.SEEK_SET)
    os.environ[NODE_ID] = settings.node_id
    # A program anew: what it took to read the configuration does not stay in its memory.
    options = ["--state-dir", settings.state_dir, "--services", str(services)]
    os.execv(sys.executable, [*own_program("nefia.guard"), *options])


def _read_or_recall(setup: Setup, kept: Path) -> GuardSettings:
    """Those of nefia.yaml, or if that has a mistake, those of the guard before.

    Only the next guard removes the addresses of one that was killed, so it has to come up.
    """
    try:
        settings = GuardSettings.of(setup.load())
    except InvalidConfiguration as mistake:
        try:
            settings = msgspec.json.decode(kept.read_bytes(), type=GuardSettings)
        except (OSError, msgspec.DecodeError):
            raise mistake from None
        note(f"The guard starts with its earlier settings. Fix this: {mistake.message}")
    else:
        with suppress(OSError):  # nor is a full /run a reason to stay down
            kept.write_bytes(msgspec.json.encode(settings))
    return settings
