"""The file with the channels of `nefia alerts`, beside nefia.yaml.

Its URLs are secrets. So it travels like a service's key file: in a signed push, to a joining
server and into a backup, but never through the log or to a witness.
"""

import re
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from nefia.base.errors import InvalidConfiguration, NewerFormat
from nefia.base.secret_files import UnusableFile, read_file, why_unusable

FILE_NAME = "alerts.json"
FORMAT = 1
MODE = 0o600
MAX_CHANNELS = 20
MAX_URL_CHARACTERS = 4096
MAX_CLUSTER_CHARACTERS = 100
MAX_FILE_BYTES = 1024 * 1024
NAME = re.compile(r"\A[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")


class Channel(Struct, frozen=True):
    """A place to which alerts go."""

    name: Annotated[str, Meta(pattern=NAME.pattern)]
    service: str
    """What Apprise calls the URL's service, such as "Slack". Unlike the URL, it may be shown."""
    url: Annotated[str, Meta(max_length=MAX_URL_CHARACTERS)]
    is_heartbeat: bool = False
    """The leader calls the URL while it serves, and sends it no message."""

    def __repr__(self) -> str:
        return f"Channel({self.name!r})"


class _Header(Struct, frozen=True):
    format: int = FORMAT


class Channels(_Header, frozen=True):
    """The content of the file."""

    cluster: Annotated[str, Meta(max_length=MAX_CLUSTER_CHARACTERS)] = ""
    """What the messages call the cluster."""
    channels: Annotated[tuple[Channel, ...], Meta(max_length=MAX_CHANNELS)] = ()

    @property
    def for_messages(self) -> list[Channel]:
        return [each for each in self.channels if not each.is_heartbeat]

    @property
    def heartbeats(self) -> list[Channel]:
        return [each for each in self.channels if each.is_heartbeat]

    def named(self, name: str) -> Channel | None:
        return next((each for each in self.channels if each.name == name), None)

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def read_channels(path: Path) -> Channels | None:
    """Return None if there is no such file. Raises InvalidConfiguration and NewerFormat."""
    try:
        content = read_file(path, MAX_FILE_BYTES, is_private=True)
        if (found := msgspec.json.decode(content, type=_Header).format) > FORMAT:
            raise NewerFormat(
                f"{path} has format {found}, and this nefia knows {FORMAT}",
                hint="upgrade nefia on this node",
            )
        return msgspec.json.decode(content, type=Channels)
    except FileNotFoundError:
        return None
    except (OSError, UnusableFile) as error:
        raise InvalidConfiguration(f"{path} {why_unusable(error)}") from None
    except ValueError, msgspec.MsgspecError, RecursionError:  # The error might quote a URL.
        raise InvalidConfiguration(
            f"{path} is corrupt",
            hint="run nefia config push on another server, or delete the file and run nefia "
            "alerts add again",
        ) from None
