"""Exception groups, log throttling, secret files, and notifying the service manager."""

import os
import socket
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from nefia.base.clock import (
    LOG_THROTTLE_SECONDS,
    MAX_THROTTLED_MESSAGES,
    LogThrottle,
    TrioNodeClock,
)
from nefia.base.errors import Conflict, NotFound, first_of, unwrapped
from nefia.base.system import notify_manager, why_not_secret


def test_an_operator_sees_the_first_external_error() -> None:
    first = Conflict("first")
    inner = ExceptionGroup("inner", [first])
    assert unwrapped(ExceptionGroup("", [inner, NotFound("second")])) is first


def test_a_group_with_a_bug_stays_whole() -> None:
    group = ExceptionGroup("", [Conflict("of the world"), AssertionError("ours")])
    assert unwrapped(group) is group


def test_a_single_exception_is_its_own_first() -> None:
    error = ValueError()
    assert first_of(error) is error


async def test_a_repeated_message_is_throttled(autojump_clock: MockClock) -> None:
    news = LogThrottle(TrioNodeClock())
    assert [news.should_log("it") for _ in range(2)] == [True, False]
    assert (
        sum(news.should_log(f"number {n}") for n in range(2 * MAX_THROTTLED_MESSAGES))
        == MAX_THROTTLED_MESSAGES - 1
    )
    await trio.sleep(LOG_THROTTLE_SECONDS)
    assert news.should_log("it")


@pytest.mark.parametrize(
    ("mode", "user", "reason"),
    [
        (0o600, None, None),
        (0o640, 0, None),
        (0o660, 0, "read by others"),
        (0o604, 0, "chmod 0600 /key"),
        (0o600, 4711, "belongs to the user 4711"),
    ],
)
def test_the_permissions_of_a_secret_file(mode: int, user: int | None, reason: str | None) -> None:
    owner = os.geteuid() if user is None else user
    why = why_not_secret(Path("/key"), os.stat_result((mode, 0, 0, 0, owner, 0, 0, 0, 0, 0)))
    assert why is None if reason is None else reason in str(why)


@pytest.mark.parametrize("address", ["/{}/manager", "@{}/manager"])
def test_the_service_manager_is_notified(tmp_path: Path, address: str) -> None:
    name = address.format(str(tmp_path).strip("/"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(name.replace("@", "\0"))
        manager.settimeout(5)
        notify_manager(name, "READY=1", "STATUS=up")
        assert manager.recv(100) == b"READY=1\nSTATUS=up"


def test_a_missing_service_manager_is_not_waited_for(tmp_path: Path) -> None:
    notify_manager("", "READY=1")
    notify_manager(str(tmp_path / "nobody"), "READY=1")
