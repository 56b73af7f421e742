"""Decides when the gate is open, and when the writes behind it are discarded.

Suppose that node-1 runs a database on a share, and is cut off:

1. Its lease ends, so the kernel shuts the gate, and the guard kills the database.
2. If node-1 leads again, and no other node has had a tenure, its renewals open the gate. The writes
   arrive, and nothing is lost.
3. If it learns of another node's tenure, the writes are *doomed*: no renewal opens the gate any
   more. They are discarded, and only then is the gate removed.
4. The same happens if it learns nothing for `PATIENCE_SECONDS`, since other programs may be waiting
   for that server, or if nefia is stopped.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import msgspec
import trio
from msgspec import Struct

from nefia.base.atomic_files import write_atomically
from nefia.guard import lock_threads
from nefia.guard.ipc import Share
from nefia.guard.logger import GuardLog
from nefia.guard.plan import KernelLock
from nefia.guard.share_fence import discard
from nefia.guard.share_fence.discard import OpenShare, Unfit
from nefia.guard.share_fence.gate import Gate, Server, remove_gate
from nefia.guard.share_fence.protocol import (
    STEP_SECONDS,
    Answer,
    Hold,
    Leave,
    Probe,
    Release,
    Renew,
    Request,
    Seen,
    Status,
    ToFence,
    View,
    record_of,
)
from nefia.linux.syscalls import boottime

PATIENCE_SECONDS = 300.0
KILL_SECONDS = 0.5
"""The services have been killed by this long after the gate has shut."""
NEIGHBOUR_SECONDS = 4.0
"""A packet that has passed `output` waits for ARP for three seconds. The gate outlasts that."""
RETRY_SECONDS = 60.0
"""The pause after a discard that has failed."""
KEEP_UP_SECONDS = 0.2
MAX_WAITING = 256
"""The most requests that wait for their turn, as during a discard."""


class _Held(Struct, frozen=True):
    """A mount that is behind the gate."""

    share: Share
    server: Server
    mount: int
    """Its number. The share may have been unmounted lazily, and mounted again."""


class _Record(Struct):
    """What the next fence has to know, if this one is killed."""

    held: list[_Held] = []
    lease: View | None = None
    """The view with which this node has last renewed its lease."""
    doom: str = ""
    """Why the writes have to be discarded; empty while they may still arrive."""


class ShareFence:
    """The fence of one daemon. `answer` sends a message to that daemon, if it is connected."""

    def __init__(self, name: str, log: GuardLog, answer: Callable[[Answer], None]) -> None:
        self._name = name
        self._log = log
        self._answer = answer
        self._record = _Record()
        self._open: dict[_Held, OpenShare] = {}
        self._gate = Gate(name)
        self._gated: list[Server] = []
        """The servers with which the gate was last made."""
        self._lease_end = -math.inf
        self._renewed_at = boottime()
        self._failure = ""
        self._add_request, self._requests = trio.open_memory_channel[Request](MAX_WAITING)
        self._serving = trio.CancelScope()
        """The scope in which requests are performed. A doom cancels it."""
        self._is_busy = True
        with suppress(FileNotFoundError):
            self._record = msgspec.json.decode(record_of(name).read_bytes(), type=_Record)

    @property
    def status(self) -> Status:
        return Status(tuple(dict.fromkeys(each.share for each in self._record.held)), self._failure)

    @property
    def is_idle(self) -> bool:
        """True if its exit would leave nothing behind."""
        return not (self._record.held or self._is_busy)

    # The daemon's messages.

    def take(self, message: ToFence) -> None:
        match message:
            case Seen(view):
                self._judge(view)
            case Renew(view, end):
                self._judge(view)
                self._renew(view, end)
            case Leave():
                self.doom("nefia stops on this node")
            case Hold() | Release() | Probe():
                try:
                    self._add_request.send_nowait(message)
                except trio.WouldBlock:
                    self._answer(Answer(message.seq, "too many requests wait for the share fence"))

    def forget_requests(self) -> None:
        """The next daemon has its own numbers, and its own idea of what is needed."""
        with suppress(trio.WouldBlock):
            while True:
                self._requests.receive_nowait()

    def _judge(self, view: View) -> None:
        if self._record.lease is not None and view.supersedes(self._record.lease):
            self._gate.silence()  # After a pause of the machine, the lease may seem to hold.
            self._lease_end = min(self._lease_end, boottime())
            self.doom("another node may have run the services since")
            self._record.lease = None

    def _renew(self, view: View, end: float) -> None:
        self._renewed_at = boottime()
        self._lease_end = end
        if view != self._record.lease:
            self._record.lease = view
            self._save()
        if not self._record.doom:
            self._gate.renew(end)

    def doom(self, reason: str) -> None:
        """Have all that is held discarded, once the gate has shut."""
        if self._record.held and not self._record.doom:
            self._log.warning("share_writes_doomed", reason=reason)
            self._record.doom = reason
            self._save()
            self._serving.cancel()

    def _save(self) -> None:
        path = record_of(self._name)
        try:
            if self._record.held:
                write_atomically(path, msgspec.json.encode(self._record), 0o600)
            else:
                path.unlink(missing_ok=True)
        except OSError as error:
            self._log.warning("share_record_failed", reason=str(error))

    # Its life.

    async def run(self) -> None:
        """Perform requests and discards, until cancelled."""
        await self._take_over()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_up)
            while True:
                with trio.CancelScope() as self._serving:
                    while not self._record.doom:
                        self._is_busy = False
                        request = await self._requests.receive()
                        self._is_busy = True
                        await self._perform(request)
                self._is_busy = True
                await self._discard_until_done()

    async def _take_over(self) -> None:
        """Go on where a killed fence has stopped."""
        for held in self._record.held:
            with suppress(OSError):
                share = await _in_time(partial(OpenShare, held.share, is_taken_over=True))
                if share.mount.number == held.mount:
                    self._open[held] = share
        with suppress(OSError):  # The killed fence's table stays, and a discard reports this.
            if self._record.held:
                await self._update_gate()
            else:
                await _on_nftables_thread(partial(remove_gate, self._name))

    async def _keep_up(self) -> None:
        while True:
            await trio.sleep(KEEP_UP_SECONDS)
            self._gate.keep_up()
            if boottime() > max(self._renewed_at, self._lease_end) + PATIENCE_SECONDS:
                self.doom(f"this node has had no lease for {PATIENCE_SECONDS:g} s")

    # Requests.

    async def _perform(self, request: Request) -> None:
        answer = Answer(request.seq, "the share's pending writes are being discarded")
        try:
            if isinstance(request, Release):
                await self._release(request.share)
            else:
                await self._hold(request.share, is_probe=isinstance(request, Probe))
            answer = Answer(request.seq)
        except Unfit as reason:
            answer = Answer(request.seq, unfit=str(reason))
        except OSError as error:
            answer = Answer(request.seq, str(error))
        finally:
            self._answer(answer)

    async def _hold(self, wanted: Share, *, is_probe: bool) -> None:
        share = await _in_time(partial(OpenShare, wanted))
        held = _Held(wanted, share.server, share.mount.number)
        if held in self._open:
            await self._update_gate()
            if not is_probe:
                await _in_time(self._open[held].open_directory)  # It may have been taken over.
            return
        await _in_time(share.require_fit)
        await self._require_gate()
        if is_probe:
            return
        await _in_time(share.open_directory)
        if self._record.lease is None:
            raise OSError("this node has no lease")
        self._record.held.append(held)
        self._open[held] = share
        self._save()
        try:
            await self._update_gate()
        except OSError:
            self._record.held.remove(held)
            del self._open[held]
            self._save()
            raise

    async def _require_gate(self) -> None:
        """Try a gate without any server."""
        if self._gate.is_wanted:
            return
        self._gate.servers = ()
        try:
            await _on_nftables_thread(self._gate.make)
            await _on_nftables_thread(self._gate.remove)
        except OSError as error:
            if error.errno is None:  # Its renewals were late.
                raise
            raise Unfit(
                f"nftables refuses the gate, which needs Linux 5.16: {error.strerror}"
            ) from None

    async def _release(self, share: Share) -> None:
        for held in [each for each in self._record.held if each.share == share]:
            if opened := self._open.pop(held, None):
                # After a lazy unmount, only this writes the mount's cache out. A discard must not
                # begin meanwhile, since it would find the share held but no longer open.
                with trio.CancelScope(shield=True):
                    await _in_time(opened.close)
            self._record.held.remove(held)
        await self._update_gate()
        self._save()

    async def _update_gate(self) -> None:
        servers = sorted({each.server for each in self._record.held})
        if not servers:
            await _on_nftables_thread(self._gate.remove)
        elif servers != self._gated:
            self._gate.servers = servers
            await _on_nftables_thread(self._gate.make)
        self._gated = servers

    # The discard.

    async def _discard_until_done(self) -> None:
        shut_at = max(self._gate.end, boottime())
        await _sleep_until(shut_at + KILL_SECONDS)
        while True:
            try:
                await self._discard(shut_at)
                break
            except OSError as error:
                self._log.warning("share_discard_failed", reason=str(error))
                self._failure = str(error)
                await trio.sleep(RETRY_SECONDS)
        self._log.info("share_writes_discarded", shares=[it.mount_point for it in self.status.held])
        opened = [*self._open.values()]
        self._open = {}
        self._record = _Record(lease=self._record.lease)
        self._failure = ""
        self._save()
        self._gate.renew(self._lease_end)
        # Both steps may need the server, which may still be cut off.
        for step in (*(each.close for each in opened), discard.forget_failures):
            with suppress(OSError):
                await _in_time(step)

    async def _discard(self, shut_at: float) -> None:
        await self._update_gate()
        for held in self._record.held:
            if held in self._open:
                others = [share for key, share in self._open.items() if key != held]
                await trio.to_thread.run_sync(discard.empty_cache, self._open[held], *others)
            else:
                raise OSError(f"{held.share.mount_point} was unmounted lazily, or is hidden")
        await trio.to_thread.run_sync(discard.empty_sockets, self._gated)
        await _sleep_until(shut_at + NEIGHBOUR_SECONDS)
        await _on_nftables_thread(self._gate.remove)
        self._gated = []


async def _sleep_until(when: float) -> None:
    await trio.sleep(max(0.0, when - boottime()))


async def _in_time[T](call: Callable[[], T]) -> T:
    """Make a call that may wait for a server. Raises OSError."""
    with trio.move_on_after(STEP_SECONDS):
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)
    raise TimeoutError(f"its server has not answered within {STEP_SECONDS:g} s")


async def _on_nftables_thread(call: Callable[[], None]) -> None:
    """That thread's socket owns the gate's table. Raises OSError."""
    errors: list[OSError] = []

    def make() -> None:
        try:
            call()
        except OSError as error:
            errors.append(error)

    lock_threads.submit(KernelLock.NFTABLES, make)
    with trio.CancelScope(shield=True):
        await trio.to_thread.run_sync(lock_threads.wait_for, KernelLock.NFTABLES)
    if errors:
        raise errors[0]
