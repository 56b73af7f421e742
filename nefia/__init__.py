"""nefia: active-passive high availability for an operator's daemon, built on Raft.

`__all__` is the public Python API (docs/reference/stability.md): the client of the admin socket,
the names for programs that embed a node, and the errors.

Importing this package is cheap on purpose, since the command line answers within 0.3 s. Each name
is imported when it is first used; type checkers go by `__init__.pyi`.
"""

from importlib import import_module

__version__ = "0.11.0"

_EXPORTS = {
    "nefia.admin.kv_client": ("KeyValue", "KvClient"),
    "nefia.admin.typed_client": ("Client", "Session", "Task"),
    "nefia.admin.worker": ("Lease", "Worker"),
    "nefia.base.clock": ("BootClock",),
    "nefia.base.errors": (
        "Conflict",
        "DataDamaged",
        "DataInUse",
        "DiskFailed",
        "Internal",
        "InvalidArgument",
        "InvalidConfiguration",
        "LeaseLost",
        "MachineFailed",
        "NefiaError",
        "NewerFormat",
        "NoDaemon",
        "NoLeader",
        "NoQuorum",
        "NotFound",
        "NotInitialized",
        "NotLeader",
        "OtherMachine",
        "OutOfResources",
        "OutcomeUnknown",
        "Overloaded",
        "Permission",
        "Refused",
        "ShuttingDown",
        "TooLarge",
        "Undecodable",
    ),
    "nefia.config": ("Config",),
    "nefia.daemon.embedding": ("EmbeddedNode", "load_config", "open_node"),
    "nefia.services.interface": ("Tenure",),
    "nefia.state.application": ("StateMachine",),
}
_HOMES = {name: module for module, names in _EXPORTS.items() for name in names}
_MODULES = ("errors", "logs")

__all__ = sorted(_HOMES)


def __getattr__(name: str) -> object:
    if name in _MODULES:
        return import_module(f"{__name__}.{name}")
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return [*__all__, *_MODULES, *(name for name in globals() if name.startswith("__"))]
