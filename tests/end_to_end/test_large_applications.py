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


@pytest.mark.timeout(900)
def test_it_is_pushed_during_an_upgrade_and_rolled_back_after_it(workdir):
    """0.11.0 stores a version's contents as one file, and asks for them in another way."""
    workdir.chmod(0o755)
    with machines(workdir, 2) as (cluster, (old, new)):
        old.release = new.release = "3e5d720"
        shop = f"{old.seen}/shop"
        dist = workdir / "dist"
        build(dist, 0)
        shutil.copytree(dist, old.disk / "shop")
        run = ["/bin/sh", f"{shop}/server"]
        old.found([{"name": "web", "kind": "command", "run": run, "files": [shop]}])
        new.join(old)

        def change(sender, version, *words):
            build(dist, version)
            done = sender.cli("config", *words, "--yes", timeout=PUSH_SECONDS)
            assert done.returncode == 0, done.stderr
            assert all(is_equal(dist, each.disk / "shop") for each in (old, new))

        def upgrade(server):
            server.stop()
            server.release = None
            server.start()
            leader = cluster.wait_healthy()
            at_leisure(lambda: drift_seen_by(leader) == [None, None], "the servers are equal")

        push = ("push", "--file", f"{shop}={dist}")
        change(old, 1, *push)
        upgrade(new)
        change(new, 2, *push)
        change(old, 3, *push)
        upgrade(old)
        change(old, 1, "rollback", "1")
