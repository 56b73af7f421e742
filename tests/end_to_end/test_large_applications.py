"""An application with its dependencies is joined, pushed, rolled back and backed up."""

import shutil
import subprocess
from random import Random

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

PUSH_SECONDS = 300


def build(directory, version):
    """It has more entries and more bytes than 0.10.0 takes."""
    for number in range(2100):
        module = directory / f"node_modules/package-{number // 50}/{number}.js"
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_bytes(Random(number).randbytes(5000))
    (directory / "server").write_text(f"echo serving {version}; exec sleep 1000\n")


def is_equal(one, other):
    return subprocess.run(["diff", "-rq", one, other], check=False).returncode == 0


def drift_seen_by(leader):
    return [each["config_drift"] for each in leader.call("members")["members"]]


@pytest.mark.timeout(900)
def test_an_application_is_deployed_with_its_dependencies(workdir):
    workdir.chmod(0o755)  # The leader goes back only over files that everybody may read.
    with machines(workdir, 3) as (_, (leader, standby, bare)):
        shop = f"{leader.seen}/shop"
        dist = workdir / "dist"
        build(dist, 1)
        shutil.copytree(dist, leader.disk / "shop")
        run = ["/bin/sh", f"{shop}/server"]
        leader.found([{"name": "web", "kind": "command", "run": run, "files": [shop]}])
        standby.join(leader)
        assert is_equal(dist, standby.disk / "shop")
        assert not (standby.disk / "nefia/.join-files").exists()

        build(dist, 2)
        push = ("config", "push", "--yes", "--file", f"{shop}={dist}")
        pushed = standby.cli(*push, timeout=PUSH_SECONDS)
        assert pushed.returncode == 0, pushed.stderr
        assert "serving 2" in standby.ok("service", "logs", "web")

        (dist / "server").write_text("exit 1\n")
        assert standby.cli(*push, timeout=PUSH_SECONDS).returncode == 9
        build(dist, 2)
        for each in (leader, standby):
            at_leisure(lambda it=each: is_equal(dist, it.disk / "shop"), "version 2 is back")
        at_leisure(lambda: drift_seen_by(leader) == [None, None], "the servers are equal")

        (workdir / "passphrase").write_text("correct horse battery staple")
        backup = [str(workdir / "backup"), "--passphrase-file", str(workdir / "passphrase")]
        leader.ok("backup", *backup)
        leader.stop()
        standby.stop()
        bare.node_id = leader.node_id  # The backup names its state directory.
        bare.ok("restore", *backup, "--yes")
        assert is_equal(dist, bare.disk / "shop")
