"""Other users cannot read the passwords in nefia.yaml, and their commands still find the daemon."""

import grp
import os
import pwd
import shutil
import stat
import subprocess
import sys
import sysconfig
from contextlib import suppress

import pytest

from tests import ROOT
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
]

NOBODY = pwd.getpwnam("nobody")
GROUP = grp.getgrgid(NOBODY.pw_gid).gr_name
SERVICE = {"name": "app", "kind": "hook", "on_promote": ["true"], "env": {"PASSWORD": "hunter2"}}


def access_of(path):
    found = path.stat()
    return stat.S_IMODE(found.st_mode), grp.getgrgid(found.st_gid).gr_name


@pytest.mark.parametrize(
    ("admin_group", "private"), [("", (0o600, "root")), (GROUP, (0o640, GROUP))]
)
def test_a_start_and_a_reload_close_the_file(workdir, admin_group, private):
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        daemon.configure(services=[SERVICE], admin_group=admin_group)
        daemon.config.chmod(0o644)
        cluster.form()
        assert access_of(daemon.config) == private

        # An editor replaces the file, and makes a mistake.
        daemon.config.unlink()
        daemon.config.write_text("services: [")
        daemon.config.chmod(0o644)
        daemon.reload()
        until(lambda: access_of(daemon.config) == private, "the file is closed again")


def python_for_nobody():
    """The tests' own Python may be in root's home, so the system's of its version stands in."""
    for python in (sys.executable, f"/usr/bin/python3.{sys.version_info.minor}"):
        with suppress(OSError, subprocess.CalledProcessError):
            argv = (python, "-c", f"open({str(ROOT / 'nefia/__init__.py')!r})")
            subprocess.run(argv, user=NOBODY.pw_uid, check=True, capture_output=True)
            return python
    pytest.skip("needs a Python and a checkout that every user can read")


def test_the_service_of_another_user_finds_its_daemon_by_the_file(workdir):
    workdir.chmod(0o755)
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        worker = [python_for_nobody(), "-m", "nefia", "--config", str(daemon.config)]
        worker += ["queue", "work", "--queue", "default", "--", "cat", str(daemon.config)]
        service = {"name": "worker", "kind": "command", "run": worker, "user": "nobody"}
        service["env"] = {"PYTHONPATH": os.pathsep.join([str(ROOT), sysconfig.get_path("purelib")])}
        daemon.configure(services=[service], admin_group=GROUP, state_dir=str(daemon.state_dir))
        daemon.config.chmod(0o600)
        cluster.form()
        task = daemon.call("queue_push", payload=1, max_attempts=1)["task"]
        until(
            lambda: daemon.call("queue_get", id=task["id"])["task"]["finished_at"], "it has run", 30
        )
        assert "Permission denied" in str(daemon.call("queue_get", id=task["id"]))


@pytest.mark.skipif(not shutil.which("unshare"), reason="needs unshare")
def test_status_warns_of_a_file_that_cannot_be_closed(workdir):
    with new_cluster(workdir, 1, raft=PATIENT) as cluster:
        [daemon] = cluster.daemons
        daemon.configure(services=[SERVICE])
        daemon.config.chmod(0o644)
        read_only = 'mount --bind -o ro "$0" "$0" && exec "$@"'
        daemon.prefix = ("unshare", "--mount", "sh", "-c", read_only, str(daemon.config))
        cluster.form()
        assert "config_not_private" in [each["code"] for each in daemon.status()["remarks"]]

        daemon.config.chmod(0o600)
        daemon.reload()
        until(lambda: "config_not_private" not in str(daemon.status()), "the warning ends")
        assert daemon.stop() == 0
