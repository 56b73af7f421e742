"""What `nefia daemon` does before it reads nefia.yaml. It runs before the slow imports."""

from __future__ import annotations

import os
import signal
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

UNUSED_MODULES = frozenset({"asyncio", "bz2", "idna", "lzma"})
"""structlog, Trio and shutil import these for features that the daemon does not normally use."""

_deferred: list[int] = []


class _DeferredModule(ModuleType):
    """Stands in for a module until one of its attributes is used.

    `importlib.util.LazyLoader` does not help here, because an `import` statement triggers it.
    """

    def __getattr__(self, name: str) -> object:
        if name.startswith("__") and name != "__path__":
            raise AttributeError(name)  # The import system is only inspecting it.
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(import_module(self.__name__), name)


def import_libraries() -> None:
    """Import Trio and structlog without `UNUSED_MODULES`. Later importers get the real ones."""
    placeholders = {name: _DeferredModule(name) for name in UNUSED_MODULES - sys.modules.keys()}
    sys.modules.update(placeholders)
    try:
        for name in ("trio", "nefia.daemon.logs"):
            import_module(name)
    finally:
        for name, placeholder in placeholders.items():
            if sys.modules.get(name) is placeholder:
                del sys.modules[name]


def defer_reloads() -> None:
    """Note a SIGHUP instead of dying from it, until the event loop handles signals.

    Ignoring the signal would lose a change that was made just after the file was read.
    """
    signal.signal(signal.SIGHUP, lambda number, frame: _deferred.append(number))


def take_deferred_reload() -> bool:
    """Return whether a SIGHUP has been deferred since the last call."""
    has_arrived = bool(_deferred)
    _deferred.clear()
    return has_arrived


def finish_push(config_path: Path) -> None:
    """Complete an installation of pushed files that a crash has interrupted. Raises Permission."""
    from nefia.config.push import DIRECTORY

    if os.path.exists(config_path.with_name(DIRECTORY)):
        from nefia.config.push.store import PushStore

        PushStore(config_path).finish()
