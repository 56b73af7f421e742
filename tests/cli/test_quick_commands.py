"""What the commands that scripts run all the time may not import. See benchmarks/commands.py."""

import subprocess
import sys

import pytest

from tests import ROOT
from tests.cli.answers import MEMBERS, STATUS
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.source_modules import within

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from nefia.cli import main
try:
    main()
finally:
    print(*sys.modules, file=sys.stderr)
"""
ANSWERS = {
    "status": STATUS,
    "members": MEMBERS,
    "queue_push": {"task": TASK, "changed": True},
    "kv_get": {"key": "key", "value": "", "version": 1},
    "kv_list": {"entries": []},
}
NEVER = (
    *("trio", "cattrs", "structlog", "msgpack", "asyncio", "OpenSSL", "hypothesis"),
    *("attr", "ruamel", "rich", "ssl", "subprocess", "logging", "click.shell_completion"),
    *("nefia.config", "nefia.state", "nefia.raft", "nefia.hub", "nefia.api.hub.tunnels"),
    *("nefia.client.typed_client", "nefia.cli.watch"),
)
PAGING = "nefia.cli.paging"
OF_CLUSTER = ("nefia.api.cluster", "nefia.api.remarks")
NOT_FOR = {
    "cluster status": (PAGING, "nefia.api.queue", "nefia.cli.cluster.join"),
    "cluster members": (PAGING, "nefia.api.queue", "nefia.cli.cluster.join"),
    "queue push 1": (*OF_CLUSTER, PAGING, "nefia.cli.queue.manage", "nefia.cli.queue.work"),
    "kv get key": (*OF_CLUSTER, PAGING, "nefia.api.queue"),
    "kv list": (*OF_CLUSTER, "nefia.api.queue"),
}


@pytest.mark.parametrize(
    ("command", "text"),
    [*((each, "priority: 1") for each in NOT_FOR), ("kv get key", "state_dir: {}")],
)
def test_it_imports_only_what_it_needs(command, text, tmp_path):
    """It finds the daemon through nefia.yaml, as it does for an ordinary user."""
    config, state_dir = tmp_path / "nefia.yaml", tmp_path / "nefia"
    config.write_text(text.format(state_dir))
    state_dir.mkdir()
    as_user = "import os; os.geteuid = lambda: 1"
    argv = [sys.executable, "-c", as_user + PROGRAM, *command.split()]
    environment = {"NEFIA_CONFIG": str(config), "XDG_STATE_HOME": str(tmp_path)}
    with FakeDaemon(state_dir, **ANSWERS):
        done = subprocess.run(argv, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    imported = done.stderr.splitlines()[-1].split()
    forbidden = (*NEVER, *NOT_FOR[command])
    assert "nefia.cli.root" in imported
    assert [name for name in imported if any(within(name, each) for each in forbidden)] == []


@pytest.mark.parametrize(
    ("typed", "meant"), [("clustr", "cluster"), ("cluster stauts", "status"), ("queue psh", "push")]
)
def test_a_command_that_is_not_imported_is_still_suggested(typed, meant):
    argv = [sys.executable, "-m", "nefia", *typed.split()]
    assert f"'{meant}'" in subprocess.run(argv, capture_output=True, text=True).stderr
