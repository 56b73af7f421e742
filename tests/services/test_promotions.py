"""`on_demote` follows `on_promote` whatever dies in between, with real guards."""

import errno
import os
import stat
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.config import ServiceConfig
from nefia.config.schema.services import HookConfig
from nefia.guard.identity import RECORD_NAME
from nefia.services.guard_client.client import open_guard
from nefia.services.guarded import promotion_file, promotions
from nefia.services.guarded.promotions import Promotions
from nefia.storage import files
from tests.guard.guard_driver import shell
from tests.services.promotions import switch, until_power_loss
from tests.services.real_guard import CLOCK, TENURE, begin, over
from tests.services.remarks import warning_of
from tests.waiting import LIMIT_SECONDS, eventually, eventually_on_stderr

pytestmark = pytest.mark.realtime

FORMAT_1 = (
    b"nefia-promoted-hooks 1 9909ef8b\n"
    b'[{"guard":"g","name":"dhcp","on_demote":["off"],"stop_timeout":7.0,"account":{"name":"n",'
    b'"uid":1,"gid":2,"home":"/"},"env":[["A","b"]],"environment":{"NEFIA_TERM":"3"}}]'
)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy machine must not look like a hung disk."""
    monkeypatch.setattr(promotions, "WRITE_SECONDS", LIMIT_SECONDS)


def said(directory: Path) -> list[str]:
    return (directory / "said").read_text().splitlines()


async def lose_power_with(directory: Path, config: HookConfig) -> None:
    async with until_power_loss(directory, config) as guard:
        await guard.service(config).start(TENURE)


async def boot(directory: Path, *configs: ServiceConfig) -> None:
    async with open_guard(configs, directory, CLOCK) as guard:
        await over(guard)


async def test_the_recorded_on_demote_runs_once_whatever_is_configured(tmp_path: Path) -> None:
    await lose_power_with(tmp_path, switch(tmp_path, env=(("OWN", "old"),)))
    assert stat.S_IMODE((tmp_path / RECORD_NAME).stat().st_mode) == 0o600
    changed = switch(tmp_path, env=(("OWN", "new"),))
    for _ in range(2):
        await boot(tmp_path, changed, switch(tmp_path, "added"))
        assert said(tmp_path) == ["on dhcp", "off dhcp 1 old"]
        assert not promotion_file.exists(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run something as another")
async def test_on_demote_runs_as_the_recorded_user(tmp_path: Path, capfd: Any) -> None:
    config = HookConfig(name="h", on_demote=("sh", "-c", "echo I am $(id -un)"), user="nobody")
    await lose_power_with(tmp_path, config)
    await boot(tmp_path, evolve(config, user=None))
    await eventually_on_stderr("I am nobody")


async def test_the_record_is_durable_before_on_promote_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slowly(name: str) -> None:
        real: Callable[[Any], None] = getattr(files, name)

        def sync(what: Any) -> None:
            real(what)
            threading.Event().wait(0.1)
            with (tmp_path / "said").open("a") as log:
                print(name, file=log)

        monkeypatch.setattr(files, name, sync)

    slowly("sync")
    slowly("sync_directory")
    await lose_power_with(tmp_path, switch(tmp_path))
    assert said(tmp_path) == ["sync", "sync_directory", "on dhcp"]


async def test_an_interrupted_on_demote_runs_again_before_the_next_on_promote(
    tmp_path: Path,
) -> None:
    first = tmp_path / "first"
    config = switch(tmp_path, off=f"mkdir {first} && sleep 100; sleep 0.2; ", stop_timeout=100.0)
    async with until_power_loss(tmp_path, config) as guard:
        await guard.service(config).start(TENURE)
        guard.end("the lease is over")
        await eventually(first.exists)
    await lose_power_with(tmp_path, config)
    assert said(tmp_path) == ["on dhcp", "off dhcp 1", "on dhcp"]


async def test_a_recorded_on_demote_has_its_own_stop_timeout(tmp_path: Path) -> None:
    await lose_power_with(tmp_path, switch(tmp_path, off="sleep 2; ", stop_timeout=0.1))
    await boot(tmp_path)
    assert said(tmp_path) == ["on dhcp"]


async def test_a_guard_that_has_exited_cleanly_has_demoted_its_hooks(tmp_path: Path) -> None:
    config = switch(tmp_path)
    async with open_guard([config], tmp_path, CLOCK) as guard:
        await begin(guard)
        await guard.service(config).start(TENURE)
    assert promotion_file.exists(tmp_path)
    await boot(tmp_path, config)
    assert said(tmp_path) == ["on dhcp", "off dhcp 1"]
    assert not promotion_file.exists(tmp_path)


async def test_a_guard_gets_only_the_hooks_of_other_guards(tmp_path: Path) -> None:
    await lose_power_with(tmp_path, switch(tmp_path))
    (hook,) = promotion_file.read(tmp_path)
    for guard, orphans in ((hook.guard, 0), ("another", 1)):
        record = Promotions(tmp_path, CLOCK)
        await record.connected(guard, [])
        record.stopped("dhcp")
        record.guard_is_idle(has_demoted_orphans=False)
        assert len(record.orphans()) == orphans


async def test_what_has_stopped_or_has_no_on_demote_is_not_recorded(tmp_path: Path) -> None:
    configs = [switch(tmp_path), HookConfig(name="h", on_promote=("true",)), shell("sleep 100")]
    async with until_power_loss(tmp_path, *configs) as guard:
        services = [guard.service(each) for each in configs]
        for service in services:
            await service.start(TENURE)
        await services[0].stop("planned")
        await eventually(lambda: not promotion_file.exists(tmp_path))


def rewrite(old: bytes, new: bytes) -> Callable[[Path], object]:
    return lambda path: path.write_bytes(path.read_bytes().replace(old, new))


def link_elsewhere(path: Path) -> None:
    path.symlink_to(path.rename(path.with_name("elsewhere")))


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (rewrite(b"echo off", b"echo oft"), "it is corrupt"),
        (lambda path: path.write_bytes(b""), "it is corrupt"),
        (rewrite(b"hooks 2 ", b"hooks 3 "), "it has format 3"),
        (lambda path: path.chmod(0o620), "another user can change it"),
        (link_elsewhere, "cannot be read"),
    ],
)
async def test_an_unusable_record_demotes_all_configured_hooks(
    tmp_path: Path, spoil: Callable[[Path], object], reason: str
) -> None:
    await lose_power_with(tmp_path, switch(tmp_path, "old"))
    spoil(tmp_path / RECORD_NAME)
    with capture_logs() as logs:
        await boot(tmp_path, switch(tmp_path), switch(tmp_path, "orphan", user="nobody-at-all"))
    assert said(tmp_path) == ["on old", "off dhcp 0"]
    assert any(reason in each.get("reason", "") for each in logs)
    assert not promotion_file.exists(tmp_path)


def test_format_1_stays_readable(tmp_path: Path) -> None:
    files.write_new(tmp_path / RECORD_NAME, [FORMAT_1])
    (hook,) = promotion_file.read(tmp_path)
    assert (hook.name, hook.on_demote, hook.env) == ("dhcp", ("off",), (("A", "b"),))
    promotion_file.write(tmp_path, [hook])
    assert promotion_file.read(tmp_path) == [hook]


def failing(number: int) -> Callable[..., None]:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return fail


async def test_on_demote_follows_an_on_promote_on_a_full_disk(tmp_path: Path) -> None:
    config = switch(tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "append", failing(errno.ENOSPC))
        await lose_power_with(tmp_path, config)
    await boot(tmp_path, config)
    assert said(tmp_path) == ["on dhcp", "off dhcp 0"]


async def test_a_read_only_disk_is_a_warning_until_the_hook_is_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(promotions, "RETRY_SECONDS", 0.01)
    config = switch(tmp_path)
    async with until_power_loss(tmp_path, config) as guard:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(files, "open_new", failing(errno.EROFS))
            await guard.service(config).start(TENURE)
            assert "on_promote of dhcp is not recorded" in warning_of(guard.promotions)
            assert "Read-only file system" in warning_of(guard.promotions)
        await eventually(lambda: not warning_of(guard.promotions))
    await boot(tmp_path)
    assert said(tmp_path) == ["on dhcp", "off dhcp 1"]


@pytest.fixture
def disk_answers(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    answers = threading.Event()
    monkeypatch.setattr(files, "sync", lambda fd: answers.wait())
    yield answers
    answers.set()


async def test_only_the_first_hook_waits_for_a_hung_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk_answers: threading.Event
) -> None:
    first, second = switch(tmp_path, "first"), switch(tmp_path, "second")
    async with until_power_loss(tmp_path, first, second) as guard:
        with trio.fail_after(LIMIT_SECONDS):
            for config, seconds in ((first, 0.05), (second, 2 * LIMIT_SECONDS)):
                monkeypatch.setattr(promotions, "WRITE_SECONDS", seconds)
                await guard.service(config).start(TENURE)
        assert "first, second is not recorded" in warning_of(guard.promotions)
        disk_answers.set()
        await eventually(lambda: not warning_of(guard.promotions))
    await boot(tmp_path)
    assert sorted(said(tmp_path)) == ["off first 1", "off second 1", "on first", "on second"]
