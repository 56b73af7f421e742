"""Gives each service with `queues:`, `keys:` or a schedule a socket of its own, and names it.

The socket is opened at each start, with the grants of that run. So a worker that finishes its jobs
after a push has taken its queue away can still acknowledge them.

File modes decide who may connect. The socket of a command or a unit belongs to its user alone. A
container may run as any user, so a project's socket is open to all, but lies in a directory that
only root can reach. Each container gets that directory as a mount.
"""

import os
import pwd
from collections.abc import Awaitable, Callable, Collection
from hashlib import blake2b
from pathlib import Path

import trio
from attrs import define, field

from nefia.admin.socket_file import listening
from nefia.api.sockets import SERVICE_SOCKET_NAME, SOCKET_NAME, WORKER_SOCKET_NAME
from nefia.base.bell import BELL_NAME
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.base.places import SYSTEM_CONFIG, SYSTEM_STATE_DIR
from nefia.base.threads import in_thread
from nefia.config.schema.grants import Grants, grants_of, has_written_grants
from nefia.config.schema.service_base import ServiceBase
from nefia.config.schema.top_level import Config
from nefia.daemon import scheduled_jobs
from nefia.daemon.worker_socket import DIRECTORY_MODE, make_directory
from nefia.guard import OWN_SOCKET, OWN_WORKER_SOCKET, SOCKET, STATE_DIR
from nefia.node.node import Node
from nefia.services import systemd_units
from nefia.services.interface import Sockets

FOR_USERS = Path("/run/nefia-services")
FOR_CONTAINERS = Path("/run/nefia-containers")
ONLY_ROOT = 0o700
OPEN_TO_ALL = 0o666

Serve = Callable[[trio.SocketListener, str, Grants], Awaitable[None]]
"""Serves the clients of a listener with the grants of the named service, until cancelled."""


@define
class _Socket:
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    closed: trio.Event = field(factory=trio.Event)


class ServiceSockets(Sockets):
    """`running` returns the names of the services that run here, or are starting or stopping.

    Without a `node`, no scheduled job is woken for its runs.
    """

    def __init__(
        self,
        config: Callable[[], Config],
        running: Callable[[], Collection[str]],
        serve: Serve,
        nursery: trio.Nursery,
        node: Node | None = None,
    ) -> None:
        self._node = node
        self._config = config
        self._running = running
        self._serve = serve
        self._nursery = nursery
        self._open: dict[str, _Socket] = {}

    def variables(self, service: ServiceBase | None) -> dict[str, str]:
        config = self._config()
        variables = {OWN_SOCKET: str(config.state_dir.absolute() / SOCKET_NAME)}
        if config.worker_socket.grants_anything:
            workers = config.worker_socket.directory.absolute() / WORKER_SOCKET_NAME
            variables[OWN_WORKER_SOCKET] = str(workers)
        if service is None:
            return variables
        # A scheduled job's own commands would be held to the one queue of its worker.
        if has_written_grants(service) and SOCKET not in dict(service.env):
            variables[SOCKET] = self.path_for(service)
        if _cannot_read_state_dir(config, service):
            variables[STATE_DIR] = str(config.state_dir.absolute())
        return variables

    def path_for(self, service: ServiceBase) -> str:
        return str(socket_path(self._config().state_dir, service))

    async def open_for(self, service: ServiceBase) -> None:
        for name in [*self._open]:
            if name == service.name or name not in self._running():
                await self._close(name)
        if not (grants := grants_of(service)):
            return
        path = socket_path(self._config().state_dir, service)
        try:
            owner = await _owner_of(service)
            await self._nursery.start(self._run, service, grants, path, owner)
        except (NefiaError, OSError) as error:
            why = error.message if isinstance(error, NefiaError) else str(error)
            raise ServiceFailed(f"the socket for its queues and keys is not open: {why}") from None

    async def _close(self, name: str) -> None:
        """Disconnect all clients too, so that no waiting claim outlives its grant."""
        if socket := self._open.get(name):
            socket.scope.cancel()
            await socket.closed.wait()

    async def _run(
        self,
        service: ServiceBase,
        grants: Grants,
        path: Path,
        owner: int,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        is_mounted = _runs_containers(service)
        await in_thread(
            make_directory, path.parent.parent, ONLY_ROOT if is_mounted else DIRECTORY_MODE
        )
        await in_thread(make_directory, path.parent)
        if service.cron:
            await in_thread(scheduled_jobs.make_bell, path.with_name(BELL_NAME), owner)
        socket = self._open[service.name] = _Socket()
        try:
            async with listening(path, None, owner=owner, name="socket") as listener:
                if is_mounted:
                    await in_thread(path.chmod, OPEN_TO_ALL)
                task_status.started()
                with socket.scope:
                    await self._serve_with_job(listener, service, grants, path)
        finally:
            del self._open[service.name]
            socket.closed.set()

    async def _serve_with_job(
        self, listener: trio.SocketListener, service: ServiceBase, grants: Grants, path: Path
    ) -> None:
        if service.cron is None or self._node is None:
            await self._serve(listener, service.name, grants)
            return
        async with trio.open_nursery() as job:
            bell = path.with_name(BELL_NAME)
            job.start_soon(scheduled_jobs.ring_for_runs, self._node, service.name, bell)
            job.start_soon(scheduled_jobs.follow_zone, service.cron.zone)
            await self._serve(listener, service.name, grants)


def socket_path(state_dir: Path, service: ServiceBase) -> Path:
    """Two daemons on one machine get different paths. One without root has no other users."""
    if os.geteuid() != 0:
        return state_dir.absolute() / "sockets" / service.name / SERVICE_SOCKET_NAME
    of_daemon = blake2b(os.fsencode(state_dir.absolute()), digest_size=4).hexdigest()
    parent = FOR_CONTAINERS if _runs_containers(service) else FOR_USERS
    return parent / f"{service.name}-{of_daemon}" / SERVICE_SOCKET_NAME


def _runs_containers(service: ServiceBase) -> bool:
    """A project's containers are fenced as a slice."""
    return any(unit.endswith(".slice") for unit in service.fenced_units)


async def _owner_of(service: ServiceBase) -> int:
    """Return the uid that its programs run as. Raises ServiceFailed."""
    user, _ = service.account
    for shown in await systemd_units.show(service.units, "User"):
        user = shown["User"]
    if not user or os.geteuid() != 0:
        return os.geteuid()
    if user.isdecimal():
        return int(user)
    try:
        return (await in_thread(pwd.getpwnam, user)).pw_uid
    except KeyError:
        raise ServiceFailed(
            f"this machine has no user {user}. Create that user, also for a unit with DynamicUser="
        ) from None


def _cannot_read_state_dir(config: Config, service: ServiceBase) -> bool:
    """Return whether its clients may look for `state_dir` in this daemon's private nefia.yaml.

    Today's clients find it beside that file. But a program may bring an older library of its own.
    """
    variables = dict(service.env)
    if STATE_DIR in variables or config.path is None or config.state_dir == SYSTEM_STATE_DIR:
        return False
    user, _ = service.account
    reads = Path(variables.get("NEFIA_CONFIG") or SYSTEM_CONFIG)
    return bool(user or service.units) and reads == config.path.absolute()
