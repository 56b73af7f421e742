"""Frees the memory that a long-running process does not need."""

import ctypes
import gc
import linecache
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib import import_module

_libc = ctypes.CDLL(None)


def import_structlog_without_rich() -> None:
    """Import structlog alone, which saves 4 MB. Call it before anything else imports structlog.

    structlog imports rich and Pygments if they are installed, for coloured tracebacks that nefia
    never logs. They are installed for `nefia watch`, and structlog has no setting against that.
    """
    if "rich" in sys.modules:
        return
    # The import of a module whose entry is None fails as if the module were not installed.
    sys.modules["rich"] = None  # type: ignore[assignment]
    try:
        import_module("structlog")
    finally:
        del sys.modules["rich"]


def import_in_stages(modules: Iterable[str]) -> None:
    """Free what the import of each module leaves behind, so that the next one reuses the space.

    attrs replaces each class with a copy that has slots, and puts the source of the methods that it
    generates into `linecache`, for debuggers. Freeing both only at the end would leave megabytes of
    holes that are too small to give back to the kernel.
    """
    for module in modules:
        import_module(module)
        linecache.clearcache()
        gc.collect(generation=1)  # This skips the objects of the earlier stages.


def free_memory() -> None:
    """Collect all objects that are not frozen, and give malloc's free pages back to the kernel."""
    gc.collect()
    with suppress(AttributeError):  # The C library is not glibc.
        _libc.malloc_trim(0)


def freeze_objects() -> None:
    """Free what is not needed, and exclude the surviving objects from later collections."""
    free_memory()
    gc.freeze()
