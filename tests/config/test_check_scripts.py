"""A check that cannot do its job is named by `config check`, and by the node that runs it."""

import os
from types import SimpleNamespace

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import AddressConfig
from nefia.services.checks.eligibility import EligibilityCheck
from nefia.services.checks.health import Health
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import run

GOOD = b"#!/bin/sh\nexit 0\n"
UNSTARTABLE = [
    (b"exit 0\n", 0o755, "begin it with #!/bin/sh"),
    (b"\n" + GOOD, 0o755, "begin it with #!/bin/sh"),
    (GOOD.replace(b"\n", b"\r\n"), 0o755, "as on Windows"),
    (GOOD.decode().encode("utf-8-sig"), 0o755, "byte order mark"),
    (GOOD.decode().encode("utf-16-le"), 0o755, "UTF-16"),
    (b"#!/no/such/shell\n", 0o755, "/no/such/shell does not exist"),
    (GOOD, 0o644, "chmod +x"),
]


def script(directory, content, mode=0o755):
    (path := directory / "check.sh").write_bytes(content)
    path.chmod(mode)
    return str(path)


@pytest.fixture
def checked(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)  # Root would run nothing from below /tmp.

    def check(*argv):
        service = f"name: vip, kind: address, address: 127.0.0.9/8, can_run: {[*argv]}"
        (file := tmp_path / "nefia.yaml").write_text(f"services: [{{{service}}}]\n")
        return run("config", "check", str(file))

    return check


@pytest.mark.parametrize(("content", "mode", "remedy"), UNSTARTABLE)
def test_config_check_names_a_script_that_cannot_start(tmp_path, checked, content, mode, remedy):
    result = checked(script(tmp_path, content, mode))
    assert "is valid, but a check cannot work" in result.stdout
    assert remedy in result.stderr


@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("systemctl stop keepalived", True),
        ("pidof haproxy || sudo /bin/systemctl stop keepalived.service", True),
        ("service keepalived stop", True),
        ("/etc/init.d/keepalived stop", True),
        ("killall -9 keepalived", True),
        ("kill $(cat /run/keepalived.pid)", True),
        ("pgrep keepalived | xargs kill", True),
        ("exit 1  # was: systemctl stop keepalived", False),
        ("killall -0 haproxy || logger keepalived", False),
        ("killall -0 haproxy 2>>/var/log/keepalived.log", False),
    ],
)
def test_config_check_refuses_a_line_that_stops_keepalived(tmp_path, checked, line, is_named):
    path = script(tmp_path, f"#!/bin/sh\n{line}\n".encode())
    for argv in ([path], ["sh", path]):
        result = checked(*argv)
        assert bool(result.exit_code) == is_named
        assert (f"stops keepalived at {path}:2" in result.stderr) == is_named


def test_an_inline_script_is_searched_too(checked):
    result = checked("sh", "-c", "pidof haproxy || systemctl stop keepalived")
    assert result.exit_code == 2
    assert "in its command" in result.stderr


@pytest.mark.release
async def test_status_warns_while_the_kernel_refuses_the_script(tmp_path):
    path = str(tmp_path / "check.sh")
    config = AddressConfig(name="vip", address="192.0.2.1/24", can_run=(path,), check_timeout=30)
    health = Health("a", clock := TrioNodeClock())
    members = SimpleNamespace(update=lambda **_: None, own=SimpleNamespace(may_lead=True))
    eligibility = EligibilityCheck(members, clock, [config], None, health)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(health.run)
        for content, mode, remedy in UNSTARTABLE:
            script(tmp_path, content, mode)
            assert await health.can_run(config)
            [warning] = eligibility.remarks()
            assert remedy in str(warning)
        script(tmp_path, b"#!/bin/sh\nexit 1\n")
        assert await health.can_run(config)
        assert not [*eligibility.remarks()]
        nursery.cancel_scope.cancel()
