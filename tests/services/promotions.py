"""A hook that promotes a machine, and a guard that ends without undoing it."""

import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from nefia.config import ServiceConfig
from nefia.config.schema.services import HookConfig
from nefia.services.guard_client.client import GuardClient, open_guard
from nefia.services.guarded import promotion_file
from tests.services.real_guard import CLOCK, begin, guard_of


def switch(directory: Path, name: str = "dhcp", *, off: str = "", **keys: Any) -> HookConfig:
    log = directory / "said"
    return HookConfig(
        name=name,
        on_promote=("sh", "-c", f"echo on {name} >> {log}"),
        on_demote=("sh", "-c", f"{off}echo off {name} $NEFIA_TERM $OWN >> {log}"),
        **keys,
    )


@asynccontextmanager
async def until_power_loss(directory: Path, *configs: ServiceConfig) -> AsyncIterator[GuardClient]:
    """Begin a tenure. After the block, the guard is killed and the daemon writes nothing more."""
    with pytest.MonkeyPatch.context() as patch:
        async with open_guard(configs, directory, CLOCK) as guard:
            await begin(guard)
            yield guard
            patch.setattr(promotion_file, "write", lambda *_: None)
            os.kill(guard_of(directory), signal.SIGKILL)
