"""A service's PYTHONPATH is for its own program, and not for nefia."""

import os
import subprocess
import sys
from pathlib import Path

from tests.cli.fake_daemon import TASK, FakeDaemon


def test_a_vendored_library_reaches_the_command_of_a_worker_and_not_the_worker(tmp_path):
    (tmp_path / "click.py").write_text("print('vendored')")
    tasks = [TASK]

    def exchange(request):
        return {"tasks": [tasks.pop()] if tasks else [], "refused": []}

    nefia = Path(sys.executable).with_name("nefia")
    options = "--queue=default", "--print-output", f"--socket={tmp_path}/admin.sock"
    argv = nefia, "queue", "work", *options, "--", sys.executable, "-c", "import click"
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    with (
        FakeDaemon(tmp_path, queue_exchange=exchange),
        subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as worker,
    ):
        lines = [worker.stdout.readline(), worker.stdout.readline()]
        worker.terminate()
    assert lines == ["vendored\n", "Task 12, attempt 1: exit code 0\n"]
