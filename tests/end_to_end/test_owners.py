"""A daemon that runs as root checks the owner and mode of the files that it trusts."""

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from attrs import frozen

from tests.lab.daemon import Daemon

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="a daemon of another user may run less"),
    pytest.mark.realtime,
]

NOBODY = 65534


@frozen
class Files:
    """The files that decide what root runs on one node."""

    daemon: Daemon
    hook: Path
    data: Path


@pytest.fixture
def files(workdir: Path) -> Files:
    daemon = Daemon(workdir, "node-1", "127.0.0.1:1")
    hook, data = workdir / "promoted.sh", workdir / "data"
    hook.write_text("#!/bin/sh\n")
    hook.chmod(0o755)
    data.mkdir(mode=0o700)
    config = json.loads(daemon.config.read_text())
    config["cluster"]["data_dir"] = str(data)
    config["services"] = [{"name": "h", "kind": "hook", "on_promote": ["/bin/sh", str(hook)]}]
    daemon.config.write_text(json.dumps(config))
    return Files(daemon, hook, data)


def writable(path: Path) -> str:
    path.chmod(0o777)
    return f"{path} may be written by others (mode 0777); chmod go-w {path}"


def given_away(path: Path) -> str:
    os.chown(path, NOBODY, -1)
    return f"{path} belongs to the user nobody; chown root {path}"


def test_every_file_that_a_command_names_is_checked_with_its_search_path(files: Files) -> None:
    """That includes files that do not exist yet, and relative paths that depend on the
    directory.
    """
    spoiled = files.hook.with_name("spoiled")
    spoiled.mkdir()
    spoiled.chmod(0o777)
    missing = spoiled / "missing.sh"
    remedy = f"{spoiled} may be written by others (mode 0777); chmod go-w {spoiled}"
    config = json.loads(files.daemon.config.read_text())
    for line, says in (
        (["env", "A=1", str(missing)], remedy),
        (["timeout", "5", "sh", "-ec", f"cd / && {missing}"], remedy),
        (["sh", "promoted.sh"], "promoted.sh depends on the daemon's working directory"),
        (["./promoted.sh"], "promoted.sh depends on the daemon's working directory"),
    ):
        config["services"][0]["on_promote"] = line
        files.daemon.config.write_text(json.dumps(config))
        for command in (("config", "check"), ("daemon",)):
            refused = files.daemon.cli(*command)
            assert refused.returncode == 2
            assert f"services[0].on_promote: {says}" in refused.stderr
    config["services"][0]["on_promote"] = ["true"]
    files.daemon.config.write_text(json.dumps(config))
    files.daemon.ok("config", "check")
    path = f"PATH={spoiled}:{os.environ['PATH']}"
    refused = files.daemon.execute(["env", path, *files.daemon.argv("daemon")])
    assert refused.returncode == 2
    assert f"services: {remedy}: it is in the PATH" in refused.stderr


@pytest.mark.parametrize("spoil", [writable, given_away])
def test_each_file_that_others_can_change_is_named_with_the_remedy(
    files: Files, spoil: Callable[[Path], str]
) -> None:
    """All files are reported at once, and running the suggested commands fixes them."""
    check = files.daemon.cli("config", "check")
    assert check.returncode == 0
    assert check.stderr == "The services' stops hold up a switchover for at most 10s (h 10s).\n"
    keys = {
        files.daemon.config: "",
        files.daemon.state_dir: " state_dir:",
        files.data: " cluster.data_dir:",
        files.hook: " services[0].on_promote:",
    }
    expected = [f":1:{key} {spoil(path)}: " for path, key in keys.items()]
    for command in (("config", "check"), ("daemon",)):
        refused = files.daemon.cli(*command)
        assert refused.returncode == 2
        assert [line for line in expected if line not in refused.stderr] == []
    for line in expected:
        remedy = line.partition("; ")[2].removesuffix(": ").split()
        assert files.daemon.execute(remedy).returncode == 0
    files.daemon.ok("config", "check")
