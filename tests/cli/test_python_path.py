"""A service's PYTHONPATH is for its own program, and not for nefia."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from nefia.config.schema.services import CommandConfig
from nefia.guard.kinds.factory import from_section
from nefia.services.guarded.worker_service import WorkerCommand
from nefia.services.interface import Tenure
from tests.cli.fake_daemon import TASK, FakeDaemon

NEFIA = str(Path(sys.executable).with_name("nefia"))


def worker_in(directory):
    """Return the words of a worker whose command imports click."""
    options = "--queue=default", "--print-output", f"--socket={directory}/admin.sock"
    return NEFIA, "queue", "work", *options, "--", sys.executable, "-c", "import click"


def output_of(argv, directory):
    """Give the worker one task and a vendored click, and return its first two lines."""
    (directory / "click.py").write_text("print('vendored')")
    tasks = [TASK]

    def exchange(request):
        return {"tasks": [tasks.pop()] if tasks else [], "refused": []}

    environment = os.environ | {"PYTHONPATH": str(directory)}
    with (
        FakeDaemon(directory, queue_exchange=exchange),
        subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as worker,
    ):
        lines = [worker.stdout.readline(), worker.stdout.readline()]
        worker.terminate()
    return lines


@pytest.mark.release
def test_a_vendored_library_reaches_the_command_of_a_worker_and_not_the_worker(tmp_path):
    lines = output_of(worker_in(tmp_path), tmp_path)
    assert lines == ["vendored\n", "Task 12, attempt 1: exit code 0\n"]


@pytest.mark.release
def test_the_worker_of_a_service_loads_no_sitecustomize_and_no_other_nefia(tmp_path):
    (tmp_path / "nefia.py").write_text("raise SystemExit('a vendored nefia')")
    (tmp_path / "sitecustomize.py").write_text("print('customized', end=', ', flush=True)")
    env = (("PYTHONPATH", str(tmp_path)),)
    config = CommandConfig(name="mailer", run=worker_in(tmp_path), env=env)
    service = WorkerCommand(config, Mock(state_dir=tmp_path, shares=AsyncMock()))

    start = trio.run(service._start_message, Tenure("node-1", "cluster", 1, "a test"), config)

    for_guard = from_section(start.service)
    assert for_guard.is_queue_worker
    lines = output_of(for_guard.run, tmp_path)
    assert lines == ["customized, vendored\n", "Task 12, attempt 1: exit code 0\n"]
