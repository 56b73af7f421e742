"""The actions on the directories that hold the services' data."""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.action import Local, Params, Read, ReadResult

MAX_DIRECTORIES = 1000
MAX_HOLDER_CHARACTERS = 255


class AcceptedDirectory(Struct):
    path: str
    holder: str
    """The node that has it. Empty for a share."""
    token: str
    """Its mark, which is no secret."""
    is_void: bool
    """The cluster was recovered or restored since, so it has to be accepted again."""


class AcceptedDirectories(ReadResult):
    directories: list[AcceptedDirectory]


class DataList(Read[AcceptedDirectories]):
    """List the directories that `nefia data accept` has recorded."""

    action = "data_list"


class MarkedDirectory(Params):
    path: Annotated[str, Meta(pattern=r"^/[^\x00-\x1f]+\Z")]
    """Its absolute path."""
    is_shared: bool = False
    """It is in `shared_data`, and not in `data`."""
    may_be_volume: bool = False
    """An earlier service may mount this share on the leader alone."""


class Accepted(Struct):
    left: list[str]
    """The directories that services have left, for a verified copy or with `accept_loss`."""


class DataAccept(Local[Accepted]):
    """Record directories that `nefia data accept` has marked on this node."""

    action = "data_accept"
    is_slow = True
    directories: Annotated[list[MarkedDirectory], Meta(max_length=MAX_DIRECTORIES)]
    """The directories."""
    token: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    """The mark that each of them has."""
    accept_loss: bool = False
    """Record them although they may lack data that the service has written."""
    services: Annotated[dict[str, list[str]], Meta(max_length=MAX_DIRECTORIES)] = {}  # noqa: RUF012
    """The directories of each service in this node's nefia.yaml, which need not be loaded yet."""
    local: Annotated[dict[str, list[str]], Meta(max_length=MAX_DIRECTORIES)] = {}  # noqa: RUF012
    """The `accept_local_data` of those services."""
    holder: Annotated[str, Meta(max_length=MAX_HOLDER_CHARACTERS)] = ""
    """This node's id, to record new directories although other servers may have other files."""
