"""Asks the Docker daemon of this machine, through its Engine API.

A project is looked at every second, which the command `docker` would make too costly. Only the
system's own socket is used: the containers of any other daemon could not be fenced from here.
"""

import http.client
import json
import socket
import time
from contextlib import closing
from functools import lru_cache
from typing import Any
from urllib.parse import quote, urlencode

from msgspec import Struct, ValidationError, convert, field

from nefia.config.schema.compose import SOCKET

ANSWER_SECONDS = 3.0
INFO_SECONDS = 60
"""For how long Docker's settings are remembered. To tell them, it starts several programs."""
MAX_ANSWER_BYTES = 16 * 1024 * 1024


class DockerFailed(Exception):
    """Docker does not answer, or has refused a request."""


class _Connection(http.client.HTTPConnection):
    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(SOCKET)


class Info(Struct, rename="pascal"):
    cgroup_version: str = ""
    cgroup_driver: str = ""
    security_options: list[str] | None = None
    buildah_version: str = ""
    """Only Podman has it."""
    plugins: dict[str, list[str] | None] = field(default_factory=dict)
    """The names of the drivers by their kind, such as `Log`."""
    runtimes: dict[str, object] | None = None
    cpus: int = field(default=0, name="NCPU")
    root: str = field(default="/var/lib/docker", name="DockerRootDir")


class Plugin(Struct, rename="pascal"):
    enabled: bool = False


class ImageHealthCheck(Struct, rename="pascal"):
    """Its times are in nanoseconds."""

    test: list[str] | None = None
    interval: int = 0
    start_period: int = 0
    start_interval: int = 0


class ImageConfig(Struct, rename="pascal"):
    volumes: dict[str, object] | None = None
    healthcheck: ImageHealthCheck | None = None


class ImageMetadata(Struct, rename="pascal"):
    last_tag_time: str = ""


class Image(Struct, rename="pascal"):
    architecture: str = ""
    created: str = ""
    metadata: ImageMetadata = field(default_factory=ImageMetadata)
    config: ImageConfig | None = None
    root_fs: dict[str, object] | None = field(default=None, name="RootFS")


class ExistingVolume(Struct, rename="pascal"):
    driver: str
    options: dict[str, str] | None = None


class ListedContainer(Struct, rename="pascal"):
    id: str
    state: str
    status: str
    labels: dict[str, str]
    names: list[str] | None = None


def get[T](kind: type[T], path: str, **query: str) -> T | None:
    """Return the answer, or None if there is no such object. Raises DockerFailed."""
    answer = _request("GET", _url(path, query))
    try:
        return None if answer is None else convert(answer, kind)
    except ValidationError as error:
        raise DockerFailed(f"nefia cannot read Docker's answer for {path}: {error}") from None


def image(name: str) -> Image | None:
    """Return None if this machine lacks the image. Raises DockerFailed."""
    return get(Image, f"/images/{name}/json")


def volume(name: str) -> ExistingVolume | None:
    """Return None if this machine lacks the volume. Raises DockerFailed."""
    return get(ExistingVolume, f"/volumes/{name}")


def events(seconds: float, filters: dict[str, list[str]]) -> list[dict[str, str]]:
    """Return the attributes of the events of these last seconds. Raises DockerFailed."""
    now = time.time()
    query = {"since": f"{now - seconds:.3f}", "until": f"{now:.3f}", "filters": json.dumps(filters)}
    found = _request("GET", _url("/events", query))
    return [each["Actor"]["Attributes"] for each in found or ()]


def exists(path: str) -> bool:
    """Raises DockerFailed."""
    return _request("GET", quote(path)) is not None


def info() -> Info:
    """Return Docker's settings, which may be `INFO_SECONDS` old. Raises DockerFailed."""
    return _info(period=int(time.monotonic() / INFO_SECONDS))


@lru_cache(1)
def _info(period: int) -> Info:
    return get(Info, "/info") or Info()


def ping() -> None:
    """Raise DockerFailed unless Docker answers."""
    _request("HEAD", "/_ping")


def post(path: str, body: object = None, seconds: float = ANSWER_SECONDS, **query: str) -> None:
    """Raises DockerFailed. An object that is gone is no error."""
    _request("POST", _url(path, query), body, seconds)


def delete(path: str, seconds: float) -> None:
    """Raises DockerFailed. An object that is gone is no error."""
    _request("DELETE", quote(path), None, seconds)


def _url(path: str, query: dict[str, str]) -> str:
    return quote(path) + (f"?{urlencode(query)}" if query else "")


def _request(method: str, url: str, body: object = None, seconds: float = ANSWER_SECONDS) -> Any:
    content = None if body is None else json.dumps(body)
    try:
        with closing(_Connection("docker", timeout=seconds)) as connection:
            connection.request(method, url, content, {"Content-Type": "application/json"})
            answer = connection.getresponse()
            data = answer.read(MAX_ANSWER_BYTES)
        if answer.status == http.client.NOT_FOUND:
            return None
        if url.startswith("/events") and answer.status == http.client.OK:
            return [*map(json.loads, data.splitlines())]
        found = json.loads(data) if data else None
    except (OSError, http.client.HTTPException, ValueError) as error:
        why = getattr(error, "strerror", None) or error
        raise DockerFailed(f"Docker does not answer at {SOCKET}: {why}") from None
    if answer.status >= http.client.BAD_REQUEST:
        message = found.get("message") if isinstance(found, dict) else answer.reason
        raise DockerFailed(f"Docker refuses a request: {message}")
    return found
