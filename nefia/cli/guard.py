"""`nefia guard`: read the guard's settings from nefia.yaml, and execute the guard."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import msgspec
from attrs import frozen

from nefia.base.errors import InvalidConfiguration
from nefia.base.linux import memfd_create
from nefia.base.system import module_command
from nefia.cli.framework import Setup
from nefia.cli.output import note
from nefia.config import Config
from nefia.guard import NODE_ID
from nefia.guard.ipc import Section
from nefia.guard.kinds.factory import to_section


@frozen
class GuardSettings:
    """The parts of nefia.yaml that the guard needs at its start."""

    node_id: str
    state_dir: str
    services: list[Section]
    """The guard removes the leftovers of these services before a daemon connects."""

    @classmethod
    def of(cls, config: Config) -> GuardSettings:
        sections = [to_section(each) for each in config.services if each.is_external]
        return cls(config.node_id, str(config.state_dir), sections)


def become_guard(setup: Setup) -> NoReturn:
    """Replace this process by the guard. Raises InvalidConfiguration and Permission."""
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
    # The exec frees the memory that reading the configuration took.
    options = ["--state-dir", settings.state_dir, "--services", str(services)]
    os.execv(sys.executable, [*module_command("nefia.guard"), *options])


def _read_or_recall(setup: Setup, kept: Path) -> GuardSettings:
    """Return the settings from nefia.yaml, and save a copy at `kept`.

    If nefia.yaml is invalid, the last copy is returned. The guard must start even then, because
    nothing else removes the services that a killed guard has left behind.
    """
    try:
        settings = GuardSettings.of(setup.load())
    except InvalidConfiguration as mistake:
        try:
            settings = msgspec.json.decode(kept.read_bytes(), type=GuardSettings)
        except OSError, msgspec.DecodeError:
            raise mistake from None
        note(f"The guard starts with its earlier settings. Fix this: {mistake.message}")
    else:
        with suppress(OSError):  # A full /run is no reason to stay down either.
            kept.write_bytes(msgspec.json.encode(settings))
    return settings
