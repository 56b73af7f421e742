"""The keys with which a service says where its data is."""

from typing import Any

from attrs import field, frozen

from nefia.base.text import InvalidValue
from nefia.config.schema.keys import Kind, Scalar, Texts, described, shown
from nefia.config.schema.service_base import COPIED_PATH, Declared, ServiceBase

MAX_PLACES = 100
MAX_PATH_BYTES = 256
"""The path is the key of the directory's record."""
DATA_KEYS = ("data", "shared_data", "accept_local_data")


def data_directory(raw: Scalar) -> str:
    path = str(COPIED_PATH.convert(raw))
    if path == "/":
        raise InvalidValue(f"{shown(raw)} is the whole machine; name the directories of the data")
    if len(path.encode()) > MAX_PATH_BYTES:
        raise InvalidValue(f"{shown(raw)} is too long; use at most {MAX_PATH_BYTES} bytes")
    return path


_DIRECTORIES = Texts(Kind("absolute path", data_directory), MAX_PLACES)


def data_key(kind: Texts) -> Any:
    """Declare the key `data`. It is None where the file lacks it."""
    meaning = (
        "Where the service keeps [data on one machine](../guides/data.md#data-on-one-machine). It "
        "runs only on the node on which `nefia data accept` ran."
    )
    return field(default=None, metadata=described(kind, "", meaning))


def shared_data_key(kind: Texts) -> Any:
    """Declare the key `shared_data`. It is None where the file lacks it."""
    meaning = (
        "Where the service keeps [data that every machine sees](../guides/data.md#a-share), as on "
        "NFS. It starts only where it finds the token that `nefia data accept` has put there."
    )
    return field(default=None, metadata=described(kind, "", meaning))


@frozen(kw_only=True)
class WithData(ServiceBase):
    """The keys of the kinds that can declare data. An absent key is None."""

    data: tuple[str, ...] | None = data_key(_DIRECTORIES)
    shared_data: tuple[str, ...] | None = shared_data_key(_DIRECTORIES)
    accept_local_data: tuple[str, ...] | None = field(
        default=None,
        metadata=described(
            _DIRECTORIES,
            "",
            "Where the service keeps [data that may be lost](../guides/data.md) in a failover, "
            "such as a cache. A unit needs one of the three keys, if only this one, empty.",
        ),
    )

    @property
    def may_declare_data(self) -> bool:
        return True

    @property
    def declared(self) -> Declared:
        return Declared(self.data or (), self.shared_data or (), self.accept_local_data or ())

    @property
    def has_data_key(self) -> bool:
        """True if it has one of the three keys, even an empty one."""
        return any(getattr(self, key) is not None for key in DATA_KEYS)
