"""nefia: active-passive high availability for an operator's daemon, built on Raft.

`__all__` is the public Python API (docs/reference/stability.md): the client of the admin socket,
the names for programs that embed a node, and the errors.

Importing this package is cheap on purpose, since the command line answers within 0.3 s. Each name
is imported when it is first used.
"""

lazy import nefia.errors as errors  # noqa: F401
lazy import nefia.logs as logs  # noqa: F401
lazy from nefia.base.clock import BootClock
lazy from nefia.base.errors import (
    Conflict,
    DataDamaged,
    DataInUse,
    DiskFailed,
    Internal,
    InvalidArgument,
    InvalidConfiguration,
    LeaseLost,
    MachineFailed,
    NefiaError,
    NewerFormat,
    NoDaemon,
    NoLeader,
    NoQuorum,
    NotFound,
    NotInitialized,
    NotLeader,
    OtherMachine,
    OutcomeUnknown,
    OutOfResources,
    Overloaded,
    Permission,
    Refused,
    ShuttingDown,
    TooLarge,
    Undecodable,
)
lazy from nefia.client.async_client import AsyncClient
lazy from nefia.client.async_worker import AsyncWorker
lazy from nefia.client.kv_client import AsyncKvClient, KeyValue, KvClient
lazy from nefia.client.typed_client import Client, Session, Task
lazy from nefia.client.worker import Lease, Worker
lazy from nefia.config import Config
lazy from nefia.daemon.embedding import EmbeddedNode, load_config, open_node
lazy from nefia.services.interface import Tenure
lazy from nefia.state.application import StateMachine

__version__ = "0.12.0"

__all__ = [
    "AsyncClient",
    "AsyncKvClient",
    "AsyncWorker",
    "BootClock",
    "Client",
    "Config",
    "Conflict",
    "DataDamaged",
    "DataInUse",
    "DiskFailed",
    "EmbeddedNode",
    "Internal",
    "InvalidArgument",
    "InvalidConfiguration",
    "KeyValue",
    "KvClient",
    "Lease",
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
    "Session",
    "ShuttingDown",
    "StateMachine",
    "Task",
    "Tenure",
    "TooLarge",
    "Undecodable",
    "Worker",
    "load_config",
    "open_node",
]
