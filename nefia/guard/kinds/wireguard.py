"""The guard's part of a WireGuard tunnel: its link, its lease in the kernel, and its hooks.

    guard    start    the lease, the link, PreUp
    daemon            key, port, addresses, peers and routes (`hub.link.device`)
    guard    finish   DNS, PostUp

The daemon composes a script that creates the link and runs the hooks
(`guarded.hook_script`). The guard keeps it in a file that only root can read. So no hook
shows in a command line, and a later guard can run the right PostDown even if the tunnel's file has
changed. /run is in memory, so the guard never waits for a disk there.

Only a link that is nefia's own is ever deleted; see `link_owner`.
"""

import fcntl
import os
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from nefia.config.schema.services import WireguardConfig
from nefia.guard.ipc import HubFacts, PlanStatus
from nefia.guard.kinds import link_owner
from nefia.guard.kinds.link_owner import IN_KERNEL, IN_USERSPACE, MARK
from nefia.guard.kinds.wireguard_lease import TunnelLease, remove_lease
from nefia.guard.lock_threads import start_thread
from nefia.guard.plan import Do, KernelLock, Plan, Run, Step
from nefia.linux.netlink import NETLINK_ROUTE, Netlink, add_link, delete_link, set_alias
from nefia.linux.syscalls import detach_thread_from_files, is_locked

CREATE, POST_UP, PRE_DOWN, POST_DOWN = "create", "post-up", "pre-down", "post-down"
"""The stages of the script."""
RECORDS = Path("/run/nefia-tunnels")
_IS_MARKED = f'ip link show dev "$0" 2>/dev/null | grep -qx " *alias {MARK}"'
_RUN_IF_MARKED = f'if {_IS_MARKED}; then exec "$@"; fi'
_AWAIT_DELETION = f"while {_IS_MARKED}; do sleep 0.01; done"


def plan_of(config: WireguardConfig, hub: HubFacts) -> Plan:
    """Return the plan that runs a tunnel. Raises OSError without a netlink socket."""
    tunnel = _Tunnel(config, hub)

    def stage(name: str, *, may_fail: bool = False) -> tuple[Run, ...]:
        return (tunnel.record.run(name, may_fail=may_fail),) if name in hub.stages else ()

    add = Do(f"create {config.interface}", tunnel.link.add, lock=KernelLock.NETWORK)
    # A hook may set an alias of its own.
    mark = Do(f"mark {config.interface}", tunnel.link.mark, True, KernelLock.NETWORK)
    return Plan(
        leftovers=_Leftovers(config),
        start=(
            # The lease would silence a foreign link that has the same port.
            Do(f"create {config.interface}", tunnel.link.require_free_name),
            # A kernel without nftables can do without the lease, but cannot pin the source.
            _in_nftables("let nftables hold the lease", tunnel.make_lease, not config.sources),
            Do(f"write {tunnel.record.script}", lambda: tunnel.record.write(hub.script)),
            *(stage(CREATE) or (add,)),
            Do(f"find the link {config.interface}", tunnel.find_link),
        ),
        finish=(
            *stage(POST_UP),
            *([mark] if POST_UP in hub.stages else []),
            _in_nftables("follow the port that PostUp set", tunnel.follow_port, may_fail=False),
        ),
        # The fence deletes the link. It queues behind the removal of addresses, which would
        # otherwise have to wait for it.
        stop=(*stage(PRE_DOWN, may_fail=True), Do("silence the tunnel", tunnel.silence)),
        silence=tunnel.silence,
        fence=tunnel.link.delete,
        lock=KernelLock.NETWORK,
        after=(
            *stage(POST_DOWN, may_fail=True),
            _in_nftables("remove the lease from nftables", tunnel.remove_lease),
            Do(f"remove {tunnel.record.script}", tunnel.record.remove, may_fail=True),
        ),
        is_present=tunnel.link.is_present,
        renew=tunnel.renew,
        has_kernel_lease=tunnel.has_kernel_lease,
        status=tunnel.status,
    )


def _in_nftables(what: str, action: Callable[[], None], may_fail: bool = True) -> Do:
    return Do(what, action, may_fail, KernelLock.NFTABLES)


def removal_of(config: WireguardConfig) -> Plan:
    """Return a plan that removes what an earlier guard left. Raises OSError without netlink."""
    link = _Link(config.interface, config.config)
    return Plan(leftovers=_Leftovers(config), fence=link.delete, is_present=link.is_present)


def abandoned(services: Iterable[object]) -> Iterator[WireguardConfig]:
    """Yield the tunnels that a dead guard left, and that are no longer among `services`."""
    known = {each.interface for each in services if isinstance(each, WireguardConfig)}
    with suppress(OSError):  # Without the right to read the directory there are none.
        for script in RECORDS.glob(f"{_prefix()}*.sh"):
            interface = script.stem.removeprefix(_prefix())
            with suppress(FileNotFoundError):  # Its guard has just removed it.
                if interface not in known and not is_locked(script):
                    config = RECORDS / f"{interface}.conf"  # There is no such file.
                    yield WireguardConfig(name=f"link {interface}", config=config)


def _prefix() -> str:
    """Return this network namespace's prefix for file names, since several may share /run."""
    return f"{os.stat('/proc/self/ns/net').st_ino}-"


class _Record:
    """A tunnel's files in /run, which exist from its start until its PostDown has run.

    The guard locks the script, so that another guard on this machine does not take the tunnel for
    `abandoned`. Two daemons in one network namespace must not configure the same interface.
    """

    def __init__(self, interface: str) -> None:
        self._interface = interface
        self._lock: int | None = None
        self.script = RECORDS / f"{_prefix()}{interface}.sh"
        self.index = Path(f"{self.script}.index")
        """Holds the link's interface index."""
        self.port = Path(f"{self.script}.port")
        """Holds the listen port after PostUp. The script writes it."""

    def write(self, script: str) -> None:
        RECORDS.mkdir(mode=0o700, exist_ok=True)
        self.remove()
        self._lock = os.open(self.script, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self.script.write_text(script, encoding="utf-8")

    def run(self, stage: str, *, may_fail: bool) -> Run:
        what = f"{stage} of {self._interface}"
        return Run(("bash", str(self.script), stage), may_fail=may_fail, what=what, is_hook=True)

    def remove(self) -> None:
        for path in (self.script.with_suffix(".pre-down"), self.port, self.index, self.script):
            path.unlink(missing_ok=True)
        self._unlock()

    def _unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __del__(self) -> None:
        # A clean-up that takes too long is dropped before its last step.
        self._unlock()


def _number_in(path: Path) -> int | None:
    with suppress(FileNotFoundError, ValueError):
        return int(path.read_bytes())
    return None


class _Link:
    """A tunnel's link. Once its `index` is known, it is found even if it has been renamed.

    Any other link with its name counts as present until `claim` has found it to be foreign.
    """

    def __init__(self, name: str, file: Path) -> None:
        self.index: int | None = None
        """The index of the link that is known to be ours."""
        self._foreign: int | None = None
        self.may_be_hub = False
        """A link was left alone only because its owner is unknown, so the lease has to stay."""
        self._name = name
        self._file = file
        self._netlink = Netlink(NETLINK_ROUTE)
        self._deletion: threading.Thread | None = None

    def require_free_name(self) -> None:
        if self.find() is not None:
            raise OSError(link_owner.name_is_taken(self._name))

    def add(self) -> None:
        self._netlink.request(add_link(self._name, IN_KERNEL))
        if (index := self.find()) is not None:
            self._netlink.request_gone(set_alias(index, MARK))

    def find(self) -> int | None:
        return self._netlink.find_link(self._name)

    def present_index(self) -> int | None:
        if _name_of(self.index):
            return self.index
        found = self.find()
        return None if found == self._foreign else found

    def is_present(self) -> bool:
        return self.present_index() is not None

    def claim(self, index: int, *, is_recorded: bool = False) -> None:
        """Mark the link as ours, unless it is foreign. Blocks. Raises OSError.

        `is_recorded` means that an earlier guard has noted this index as the tunnel's. That counts
        instead of the mark, which releases before 0.6 did not set.
        """
        with closing(Netlink(NETLINK_ROUTE)) as netlink:
            if is_recorded:
                link = netlink.describe_link(index)
                is_foreign = link is not None and link.kind not in (IN_KERNEL, IN_USERSPACE)
            else:
                is_foreign = self._has_to_stay(index)
            if is_foreign:
                self._foreign = index
            else:
                netlink.request_gone(set_alias(index, MARK))
                self.index = index

    def _has_to_stay(self, index: int) -> bool:
        try:
            return link_owner.is_foreign(index, partial(link_owner.hub_in, self._file))
        except link_owner.OwnerUnknown:
            self.may_be_hub = True
            return True

    def mark(self) -> None:
        if self.index is not None:
            with closing(Netlink(NETLINK_ROUTE)) as netlink:
                netlink.request_gone(set_alias(self.index, MARK))

    def delete(self) -> None:
        """Start deleting the link, and return at once.

        The link is silent and unlisted within moments. But the kernel then takes about 20 ms to
        free each peer before the call returns, so a thread makes the call.
        """
        index = self.present_index()
        if index is None or (self._deletion and self._deletion.is_alive()):
            return
        action = _delete if index == self.index else self._delete_unless_foreign
        self._deletion = start_thread(partial(action, index))

    def _delete_unless_foreign(self, index: int) -> None:
        with suppress(OSError):  # A link that is still there afterwards is fenced again.
            self.claim(index)
            if index == self.index:
                # `_delete` gives up the guard's descriptors, and this thread may still have to
                # close this object's socket. So the deletion gets a thread of its own.
                start_thread(partial(_delete, index)).join()


def _delete(index: int) -> None:
    # Not even SIGKILL interrupts the deletion. A guard that is killed meanwhile must still release
    # its locks at once, because that is what fences its systemd units. From here on, this thread
    # must not use or close a descriptor of the guard's.
    with suppress(OSError):
        detach_thread_from_files()
    # A link that is still there afterwards is fenced again.
    with suppress(OSError), closing(Netlink(NETLINK_ROUTE)) as netlink:
        netlink.request_gone(delete_link(index))


def _name_of(index: int | None) -> str | None:
    with suppress(OSError):
        return None if index is None else socket.if_indextoname(index)
    return None


def _fail(error: OSError) -> None:
    raise error


class _Leftovers:
    """The steps that remove the leftovers of a tunnel.

    They are chosen when they are due, which may be long after the plan was made.
    """

    def __init__(self, config: WireguardConfig) -> None:
        self._config = config

    def __iter__(self) -> Iterator[Step]:
        try:
            return iter([*self._steps()])
        except OSError as error:  # This fails the service, not the guard.
            return iter([Do(f"look for {self._config.interface}", partial(_fail, error))])

    def _steps(self) -> Iterator[Step]:
        interface = self._config.interface
        record = _Record(interface)
        has_record = os.path.exists(record.script)
        link = _Link(interface, self._config.config)
        recorded = _number_in(record.index) if has_record else None
        index = recorded if _name_of(recorded) else link.find()
        if index is not None and (name := _name_of(index)):
            claim = partial(link.claim, index, is_recorded=index == recorded)
            yield Do(f"find out whose {name} is", claim, lock=KernelLock.DISK)
            if has_record:
                yield record.run(PRE_DOWN, may_fail=True)
            else:  # The link may be from a manual `wg-quick up`, whose PostDown has to run.
                down = ("wg-quick", "down", str(self._config.config))
                argv = ("bash", "-c", _RUN_IF_MARKED, name, *down)
                yield Run(argv, may_fail=True, what=" ".join(down))
            yield Do(f"remove the link {name}", link.delete)
            yield Run(("bash", "-c", _AWAIT_DELETION, name), what=f"wait until {name} is gone")
        if has_record:
            # The rename lets PostDown run only once: one that hangs would block every start.
            last_try = record.script.with_suffix(".last")
            yield Do(f"rename {record.script}", partial(os.rename, record.script, last_try))
            yield Run(("bash", str(last_try), POST_DOWN), may_fail=True)
            yield Do(f"remove {last_try}", last_try.unlink, may_fail=True)
            yield Do(f"remove {record.script}", record.remove, may_fail=True)

        def remove_lease_if_silent() -> None:
            if not (link.is_present() or link.may_be_hub):
                remove_lease(interface)

        yield _in_nftables("remove the lease from nftables", remove_lease_if_silent)


class _Tunnel:
    """The link, files and lease of one tunnel, prepared so that fencing is quick."""

    def __init__(self, config: WireguardConfig, hub: HubFacts) -> None:
        self.link = _Link(config.interface, config.config)
        self.record = _Record(config.interface)
        port = hub.listen_port
        self._lease = None if port is None else TunnelLease(config.interface, port, config.sources)

    def find_link(self) -> None:
        self.link.index = self.link.find()
        if self.link.index is None:
            raise OSError("the link does not exist")
        self.record.index.write_text(str(self.link.index))

    def silence(self) -> None:
        if self._lease is not None:
            self._lease.silence()

    def renew(self, end: float, extension: float = 0.0) -> None:
        if self._lease is not None:
            self._lease.renew(end + extension)

    def has_kernel_lease(self) -> bool:
        return self._lease is not None and self._lease.is_held()

    def make_lease(self) -> None:
        if self._lease is None:
            raise OSError("the file has no ListenPort")
        self._lease.make()

    def follow_port(self) -> None:
        """A hook may have run `wg set %i listen-port`, and the lease has to cover that port."""
        port = _number_in(self.record.port)
        if port and self._lease is not None and self._lease.is_wanted and port != self._lease.port:
            self._lease.port = port
            self._lease.make()

    def remove_lease(self) -> None:
        """Remove the lease once the link is gone. Until then, only the lease keeps it silent."""
        if self._lease is not None and not self.link.is_present():
            self._lease.remove()

    def status(self) -> PlanStatus:
        if self._lease is None:
            return {"lease_in_kernel": False}
        status = self._lease.status()
        return status | {"lacks_nat": True} if self._lease.lacks_nat else status
