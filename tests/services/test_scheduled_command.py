"""The worker that the guard runs for a command with a `schedule`."""

import os
import subprocess
from pathlib import Path

import pytest

from nefia.config.schema.services import CommandConfig
from nefia.services.guarded.scheduled_command import _worker
from tests.cli.fake_daemon import TASK, FakeDaemon
from tests.waiting import until


@pytest.mark.release
def test_the_job_has_its_own_python_path_and_no_input_and_its_output_comes_at_once(tmp_path):
    (tmp_path / "click.py").write_text("raise SystemExit('nefia has imported a module of the job')")
    script = 'echo "$PYTHONPATH [$NEFIA_SOCKET] [$(cat)]"; while test ! -e go; do sleep 0.05; done'
    job = CommandConfig(name="backup", run=("sh", "-c", script), schedule="30 4 * * *")
    tasks = [TASK | {"queue": "backup", "payload": "", "state": "leased"}]

    def exchange(request):
        return {"tasks": [tasks.pop()] if tasks else [], "refused": []}

    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(tmp_path)}
    bell = tmp_path / "bell"
    os.mkfifo(bell)
    argv = _worker(job, str(tmp_path / "admin.sock"))
    with (
        FakeDaemon(tmp_path, queue_exchange=exchange) as daemon,
        subprocess.Popen(argv, cwd=tmp_path, env=environment, stdout=subprocess.PIPE) as worker,
    ):
        try:
            bell.open("w").close()
            assert worker.stdout.readline().decode() == f"{tmp_path} [] []\n"
        finally:
            (tmp_path / "go").touch()
            worker.terminate()
        worker.communicate()
    reports = [report for each in daemon.requests for report in each.params.reports]
    assert [each.outcome for each in reports] == ["done"]
    assert {each.params.queue for each in daemon.requests} == {"backup"}


def test_between_its_runs_the_process_is_a_shell(tmp_path):
    job = CommandConfig(name="backup", run=("echo", "run"), schedule="30 4 * * *")
    tasks = [TASK | {"queue": "backup", "payload": ""}]

    def exchange(request):
        return {"tasks": [tasks.pop()] if tasks else [], "refused": []}

    def is_shell():
        return Path(f"/proc/{process.pid}/cmdline").read_bytes().startswith(b"/bin/sh\0")

    bell = tmp_path / "bell"
    os.mkfifo(bell)
    argv = _worker(job, str(tmp_path / "admin.sock"))
    with (
        FakeDaemon(tmp_path, queue_exchange=exchange),
        subprocess.Popen(argv, stdout=subprocess.PIPE) as process,
    ):
        try:
            until(is_shell, "it waits at its bell")
            bell.open("w").close()
            assert process.stdout.readline() == b"run\n"
            until(is_shell, "it waits at its bell again")
        finally:
            process.terminate()
