"""Makes sure that each `on_promote` is followed by an `on_demote`, even after a power loss.

A hook is recorded durably before its `on_promote` begins, and forgotten once a guard has run its
`on_demote`. The daemon keeps the record, since the guard never waits for a disk. A new guard gets
the hooks of dead guards in `Configure`, and accepts no tenure until it has demoted them.

`on_demote` thus runs at least once. A disk that fails or hangs delays a hook for `WRITE_SECONDS`,
and does not stop it: the services after it, such as a virtual IP, must start.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.hooks import DemotionFailed, PromotionNotRecorded
from nefia.base.accounts import Account
from nefia.base.clock import NodeClock
from nefia.base.mask import Mask
from nefia.base.text import printable
from nefia.config import ServiceConfig
from nefia.config.schema.services import HookConfig
from nefia.guard.commands import find_account
from nefia.guard.identity import last_clean_exit
from nefia.guard.ipc import Start
from nefia.guard.kinds.factory import to_section
from nefia.services.guarded import promotion_file
from nefia.services.guarded.promotion_file import Promotion
from nefia.storage.io_thread import IoThread

WRITE_SECONDS = 0.25
"""How long a hook's start, or the daemon's exit, waits for the record to be written."""
RETRY_SECONDS = 2.0
"""The pause after a failed write."""
MAX_ERROR_CHARACTERS = 200
_HANGS = f"its disk has not answered within {WRITE_SECONDS:g} s"

_log = structlog.get_logger("nefia.services")


class Promotions:
    """The promoted hooks of this machine. `run` keeps the file up to date."""

    def __init__(self, state_dir: Path, clock: NodeClock) -> None:
        self._state_dir = state_dir
        self._clock = clock
        self._guard = ""
        """The identity of the current guard; empty until the first has connected."""
        self._hooks: list[Promotion] = []
        self._stored: list[Promotion] | None = []
        """The hooks that the file has for certain. None if it may have any content."""
        self._trouble = ""
        """Why the file lags behind; empty once it is up to date."""
        self._undemoted: dict[str, str] = {}
        """The error of each orphan whose `on_demote` has failed, until it is promoted again."""
        self._changed = trio.Event()
        self._written = trio.Event()
        """Set, and replaced, when a write has ended."""

    async def connected(self, guard: str, configs: Sequence[ServiceConfig]) -> None:
        """Note the guard that has accepted this daemon. The first call reads the file.

        By then no other daemon uses the file, and the previous guard has exited.
        """
        if not self._guard and promotion_file.exists(self._state_dir):
            self._hooks = await trio.to_thread.run_sync(
                _load, self._state_dir, configs, abandon_on_cancel=True
            )
            self._stored = None
        self._guard = guard

    def orphans(self) -> tuple[Start, ...]:
        """Return the hooks that another guard has started, for `Configure`."""
        return tuple(_start_of(each) for each in self._hooks if each.guard != self._guard)

    async def add(self, config: HookConfig, start: Start) -> None:
        """Record a hook that is about to start. Return once that is durable, or takes too long."""
        self._undemoted.pop(config.name, None)
        if not config.on_demote:
            return
        hook = _promotion_of(self._guard, config, start.account, start.environment)
        self._keep([*self._without(config.name), hook])
        if self._trouble != _HANGS:  # Only the first hook waits for a disk that hangs.
            self._trouble = ""
        with self._clock.deadline_scope(self._clock.now() + WRITE_SECONDS) as wait:
            while self._stored != self._hooks and not self._trouble:
                await self._written.wait()
        if wait.cancelled_caught:
            self._lags(_HANGS)

    def stopped(self, name: str) -> None:
        """Note that nothing is left of a service that the current guard has started."""
        self._keep(self._without(name))

    def clean_up_ended(self, name: str, error: str) -> None:
        """Note an orphan's failure. At a boot, what its `on_demote` needs may not run yet."""
        name = name.removesuffix("+")  # The guard appends it if another service has the name.
        orphans = [each for each in self._hooks if each.name == name and each.guard != self._guard]
        if error and orphans:
            mask = Mask(variable for each in orphans for variable in each.env)
            self._undemoted[name] = printable(mask.command(error), MAX_ERROR_CHARACTERS)

    def guard_is_idle(self, *, has_demoted_orphans: bool) -> None:
        orphans = [each for each in self._hooks if each.guard != self._guard]
        self._keep([] if has_demoted_orphans else orphans)

    def remarks(self) -> Iterator[Remark]:
        """Yield the warnings about hooks that are not demoted or not recorded."""
        yield from (DemotionFailed(name, error) for name, error in self._undemoted.items())
        names = [each.name for each in self._hooks if each not in (self._stored or ())]
        if self._trouble and names:
            yield PromotionNotRecorded(names, str(self._state_dir), self._trouble)

    async def run(self) -> None:
        """Write each change until cancelled, and then the last one."""
        await self._changed.wait()
        thread = IoThread("promotions")  # It keeps the order, even of a write that was abandoned.
        try:
            while True:
                self._changed = trio.Event()
                pause = math.inf if await self._write(thread) else RETRY_SECONDS
                with self._clock.deadline_scope(self._clock.now() + pause):
                    await self._changed.wait()
        finally:
            with self._clock.deadline_scope(self._clock.now() + WRITE_SECONDS) as last:
                last.shield = True
                await self._write(thread)
            thread.stop()

    async def _write(self, thread: IoThread) -> bool:
        """Bring the file up to date, and return False if that has failed."""
        hooks = self._hooks
        try:
            if hooks != self._stored:
                self._stored = None
                await thread.run(partial(promotion_file.write, self._state_dir, hooks))
        except OSError as error:
            self._lags(error.strerror or str(error))
        else:
            self._stored = hooks
            if hooks == self._hooks:
                self._trouble = ""
        self._written.set()
        self._written = trio.Event()
        return self._stored is not None

    def _without(self, name: str) -> list[Promotion]:
        return [each for each in self._hooks if (each.guard, each.name) != (self._guard, name)]

    def _keep(self, hooks: list[Promotion]) -> None:
        self._hooks = hooks
        if hooks != self._stored:
            self._changed.set()

    def _lags(self, trouble: str) -> None:
        if trouble != self._trouble:
            _log.warning("hooks_not_recorded", directory=str(self._state_dir), reason=trouble)
        self._trouble = trouble


def _load(state_dir: Path, configs: Sequence[ServiceConfig]) -> list[Promotion]:
    """Return the hooks that may be promoted. If the file cannot tell, all configured ones may."""
    doubt = "its last write did not finish" if promotion_file.may_be_incomplete(state_dir) else ""
    try:
        recorded = promotion_file.read(state_dir)
    except promotion_file.Unusable as error:
        recorded = []
        doubt = str(error)
    exited = last_clean_exit(state_dir)
    hooks = [each for each in recorded if each.guard != exited]
    if doubt:
        then = "the on_demote of every configured hook runs"
        _log.warning("promoted_hooks_unknown", reason=doubt, then=then)
        known = {each.name for each in hooks}
        for config in configs:
            if isinstance(config, HookConfig) and config.on_demote and config.name not in known:
                with suppress(KeyError):  # A hook whose user is gone must not run as root.
                    account = find_account(config.user, config.group)
                    hooks.append(_promotion_of("", config, account, {}))
    if hooks:
        _log.info("hooks_were_promoted", hooks=[each.name for each in hooks])
    return hooks


def _promotion_of(
    guard: str, config: HookConfig, account: Account | None, environment: dict[str, str]
) -> Promotion:
    return Promotion(
        guard, config.name, config.on_demote, config.stop_timeout, account, config.env, environment
    )


def _start_of(hook: Promotion) -> Start:
    config = HookConfig(
        name=hook.name, on_demote=hook.on_demote, stop_timeout=hook.stop_timeout, env=hook.env
    )
    return Start(0, to_section(config), hook.environment, account=hook.account)
