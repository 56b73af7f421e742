"""The fencing that a daemon does itself when its guard has died."""

import errno
from pathlib import Path
from typing import NoReturn

import pytest
from structlog.testing import capture_logs

from nefia.config.schema.services import AddressConfig
from nefia.guard import watchdog
from nefia.guard.ipc import LOCK_NAME
from nefia.guard.kinds.virtual_ip import service as address
from nefia.guard.processes import guard_mark
from nefia.services.guard_client import fallback_fencing


def test_without_a_netlink_socket_all_else_is_still_tried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_socket(protocol: int) -> NoReturn:
        raise OSError(errno.EMFILE, "Too many open files")

    killed: list[object] = []
    monkeypatch.setattr(address, "Netlink", no_socket)
    monkeypatch.setattr(watchdog, "kill_leftovers", lambda mark, group: killed.append(mark))
    (tmp_path / LOCK_NAME).touch()
    virtual_ip = [
        AddressConfig(name=f"ip{host}", address=f"192.0.2.{host}/32", interface="lo")
        for host in (1, 2)
    ]
    with capture_logs() as logged:
        fallback_fencing.fence_without_guard(tmp_path, virtual_ip)
    assert [each["event"] for each in logged] == ["fence_failed", "fence_failed"]
    assert killed == [guard_mark(tmp_path)]
