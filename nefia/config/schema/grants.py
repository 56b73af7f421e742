"""The keys that grant queues and keys, in a service and in `worker_socket:`."""

from typing import Any

from attrs import field, frozen

from nefia.base.text import InvalidValue, is_printable
from nefia.config.schema.keys import Kind, Scalar, Texts, described, shown
from nefia.config.schema.reactor import queue_name
from nefia.config.schema.service_base import ServiceBase

MAX_GRANTED = 100
GRANT_KEYS = ("queues", "keys")


def _key_prefix(raw: Scalar) -> str:
    if not isinstance(raw, str) or not raw or not is_printable(raw) or raw.endswith("*"):
        raise InvalidValue(
            f"{shown(raw)} cannot be a prefix of keys; write their beginning, such as importer/, "
            "without a wildcard"
        )
    return raw


QUEUES = Texts(Kind("queue name", queue_name), MAX_GRANTED)
PREFIXES = Texts(Kind("key prefix", _key_prefix), MAX_GRANTED)


@frozen
class Grants:
    """What one service may use."""

    queues: tuple[str, ...]
    keys: tuple[str, ...]


def has_written_grants(service: ServiceBase) -> bool:
    return any(getattr(service, key, ()) for key in GRANT_KEYS)


def grants_of(service: ServiceBase) -> Grants | None:
    """A scheduled service also has the queue of its runs."""
    queues, keys = (getattr(service, key, ()) for key in GRANT_KEYS)
    if service.cron:
        queues = (*queues, service.name)
    return Grants(queues, keys) if queues or keys else None


def queues_key() -> Any:
    """Declare the key `queues`, which commands, units and projects have."""
    meaning = (
        "The queues whose tasks the service may claim, push and read, on [a socket of its own]"
        "(../guides/worker-socket.md#a-service)."
    )
    return field(default=(), metadata=described(QUEUES, "", meaning))


def keys_key() -> Any:
    """Declare the key `keys`, which commands, units and projects have."""
    meaning = "On that socket, it may read, write and list the keys that begin with one of these."
    return field(default=(), metadata=described(PREFIXES, "", meaning))
