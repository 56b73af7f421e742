"""The guide's Django worker, on a PostgreSQL that restarts."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.client.queue_daemon import QueueDaemon
from tests.end_to_end.postgres import AS_POSTGRES, PROGRAMS
from tests.manual.pages import program
from tests.waiting import until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.skipif(not PROGRAMS or os.geteuid() != 0, reason="needs root and PostgreSQL"),
]


class Database:
    """It listens only on a socket in its directory."""

    def __init__(self, home):
        self.home = home
        shutil.chown(home, "postgres")
        self._run("initdb", "--no-sync", "--auth=trust")

    def control(self, verb):
        options = f"-c listen_addresses= -c fsync=off -k {self.home}"
        self._run("pg_ctl", verb, "--wait", "--log", self.home / "log", "--options", options)

    def _run(self, name, *arguments):
        argv = [*AS_POSTGRES, PROGRAMS / name, "--pgdata", self.home / "data", *arguments]
        subprocess.run(argv, cwd=self.home, check=True, stdout=subprocess.DEVNULL)


@pytest.fixture(scope="module")
def database():
    with tempfile.TemporaryDirectory() as home:
        database = Database(Path(home))
        database.control("start")
        try:
            yield database
        finally:
            database.control("stop")


@pytest.mark.parametrize(
    ("options", "renews", "state"),
    [
        ({}, True, "done"),
        ({"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}, True, "done"),
        ({}, False, "dead"),
    ],
    ids=["by default", "with a kept connection", "without the guide's calls"],
)
def test_tasks_after_a_restart_of_the_database(database, tmp_path, options, renews, state):
    pytest.importorskip("django")
    text = program("docs/guides/queue.md", "django_worker.py")
    if not renews:
        text = text.replace("    close_old_connections()", "    pass")
    (tmp_path / "django_worker.py").write_text(text)
    default = {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": str(database.home),
        "NAME": "postgres",
        "USER": "postgres",
    }
    (tmp_path / "settings.py").write_text(f"DATABASES = {{'default': {default | options}}}")
    argv = [sys.executable, tmp_path / "django_worker.py", tmp_path / "admin.sock", "default"]
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    with QueueDaemon(tmp_path) as daemon, subprocess.Popen(argv, env=variables) as worker:
        try:
            daemon.push([{"number": 7}])
            until(lambda: daemon.states() == [("done", 1)], "the first task is done")
            database.control("restart")
            daemon.push([{"number": 8}] * 3, max_attempts=1)
            until(lambda: all(it.is_finished for it in daemon.tasks()), "the others finish")
        finally:
            worker.kill()
    assert daemon.states()[1:] == [(state, 1)] * 3
