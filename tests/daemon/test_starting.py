"""The checks and imports of `nefia daemon` before it starts the node."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import trio

from nefia.admin.actions.table import COMMANDS
from nefia.base.errors import Permission
from nefia.config import ClusterConfig, Config
from nefia.daemon import daemon, main
from nefia.node.cluster.bootstrap import Bootstrapper

pytestmark = pytest.mark.slow


def config_in(state_dir: Path) -> Config:
    return Config(
        path=None, state_dir=state_dir, cluster=ClusterConfig(data_dir=state_dir / "cluster")
    )


def test_a_state_directory_that_others_may_write_into_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[Config] = []
    monkeypatch.setattr(daemon, "run", started.append)
    tmp_path.chmod(0o777)
    with pytest.raises(Permission, match="mode 0777"):
        main.start(config_in(tmp_path))
    assert not started


async def test_a_first_start_without_a_cluster_is_never_not_initialized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    starting = daemon.Daemon(config_in(tmp_path))
    bootstrap = Bootstrapper.bootstrap
    answers = []

    async def ask_first(self, *, force):
        answers.append(json.loads(await starting.answer(b'{"action": "queue_stats"}')))
        return await bootstrap(self, force=force)

    monkeypatch.setattr(Bootstrapper, "bootstrap", ask_first)
    async with starting.opened() as nursery:
        await starting.start(nursery)
        nursery.cancel_scope.cancel()
    assert [each["error"]["code"] for each in answers] == ["no_leader"]


async def test_a_first_start_replaces_no_log_and_keeps_its_first_change(tmp_path: Path) -> None:
    for task_id in ("1", "2"):
        starting = daemon.Daemon(config_in(tmp_path))
        async with starting.opened() as nursery:
            await starting.start(nursery)
            replica = starting.node.replica
            with trio.fail_after(30):
                while replica.raft.leader is None:
                    await replica.changed.wait()
            answer = await starting.answer(b'{"action": "queue_push", "payload": 1}')
            nursery.cancel_scope.cancel()
        assert json.loads(answer)["result"]["task"]["id"] == task_id
        assert not (config_in(tmp_path).data_dir / "replaced-log-1").exists()


def loaded_by(program: str) -> set[str]:
    program += "; import sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.split())


def test_a_plain_daemon_imports_only_what_it_needs() -> None:
    """The libraries for TLS, services, HTTP and the command line stay unloaded."""
    program = (
        "import os, nefia.daemon.main; from nefia.daemon import logs; "
        "logs.configure(os.environ); "
        "import nefia.daemon.daemon"
    )
    loaded = loaded_by(program)
    assert {"trio", "structlog", "nefia.node.node", "nefia.storage.file_store"} <= loaded
    off = {
        "OpenSSL",
        "cryptography",
        "hypercorn",
        "mcp",
        "nefia.cli.root",
        "nefia.guard.loop",
        "nefia.hub.feature",
        "nefia.daemon.http",
        "nefia.services.reactor",
        "prometheus_client",
        "pydantic",
        "starlette",
        "trio_websocket",
    }
    assert loaded & off == set()


REPORTING_DAEMON = """
import json, linecache, signal, sys
from nefia import cli
def report(*_):
    from nefia.api.parameters import wire_type
    decodable = wire_type.cache_info().currsize
    print(json.dumps([list(sys.modules), list(linecache.cache), decodable]), flush=True)
signal.signal(signal.SIGUSR2, report)
cli.main()
"""


@pytest.mark.slow
@pytest.mark.release
def test_an_idle_daemon_keeps_nothing_large_that_it_does_not_use(tmp_path: Path) -> None:
    (tmp_path / "nefia.yaml").touch()
    options = ["--config", tmp_path / "nefia.yaml", "--state-dir", tmp_path]
    argv = [sys.executable, "-c", REPORTING_DAEMON, "daemon", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(argv, text=True, **pipes) as process:
        try:
            assert any("The daemon is ready" in line for line in process.stderr)
            process.send_signal(signal.SIGUSR2)
            modules, sources, decodable_actions = json.loads(process.stdout.readline())
        finally:
            process.kill()

    assert {"structlog", "nefia.node.node"} <= set(modules)
    libraries = {"rich", "pygments", "cryptography", "httpx2", "jinja2", "fido2", "apprise"}
    parts = {"nefia.cli.cluster", "nefia.cli.hub", "nefia.portal", "nefia.provisioning"}
    parts |= {"nefia.hub.service", "nefia.hub.actions"}
    assert set(modules) & (libraries | parts) == set()
    assert [name for name in sources if "nefia.raft." in name] == []
    assert decodable_actions == len(COMMANDS) + 1  # A push has two forms.


def test_rich_can_still_be_imported_after_structlog() -> None:
    program = "from nefia.base import footprint; footprint.import_structlog_without_rich()"
    assert "rich" in loaded_by(f"{program}; import rich")


@pytest.mark.release
def test_a_sighup_during_the_start_becomes_a_reload(tmp_path: Path) -> None:
    """The signal comes right after nefia.yaml was read, with a change that must not be lost."""
    program = """
import os, signal, sys
from nefia import cli, config
load = config.load
def load_then_change(path, **arguments):
    config.load, loaded = load, load(path, **arguments)
    path.write_text("priority: 7")
    os.kill(os.getpid(), signal.SIGHUP)
    return loaded
config.load = load_then_change
cli.main()
"""
    (tmp_path / "nefia.yaml").touch()
    options = ["--config", tmp_path / "nefia.yaml", "--state-dir", tmp_path]
    argv = [sys.executable, "-c", program, "daemon", *options]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert any("configuration_reloaded" in line for line in process.stderr)
        finally:
            process.kill()


def test_the_guard_locks_nothing_into_memory_that_only_the_daemon_needs() -> None:
    openssl = {"_ssl"}
    parser = {"difflib", "nefia.config.parsing", "nefia.config.validation", "nefia.config.compose"}
    others = {"nefia.api", "nefia.raft.leader_preference", "nefia.services"}
    assert (openssl | parser | others) & loaded_by("import nefia.guard.__main__") == set()


@pytest.mark.release
def test_a_hubs_daemon_imports_neither_compose_nor_the_guards_own_parts() -> None:
    hub = "nefia.hub.feature, nefia.provisioning.provisioner, nefia.services.guard_client.client"
    loaded = loaded_by(f"import nefia.daemon.main, {hub}")
    compose = {
        "nefia.config.compose",
        "nefia.services.compose",
        "nefia.services.guarded.compose_service",
    }
    guard = {f"nefia.guard.{each}" for each in ("effects", "lifecycle", "output", "state_machine")}
    assert loaded & (compose | guard) == set()
