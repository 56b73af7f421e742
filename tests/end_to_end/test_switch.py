"""A real worker reads the files of its own version to the end of its job."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from nefia.base.errors import EXIT_REVERTED
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

WEB = '. ./version; test "$VERSION" = bad && exit 1; echo serves $VERSION >>$LOG; exec sleep 1000'
FINISH = (
    "test -e $HOLD || exit; echo finishing >>$LOG; while test -e $HOLD; do sleep 0.05; done; "
    ". ./version; echo job of $began has read $VERSION >>$LOG; exit"
)
JOBS = (
    f". ./version; began=$VERSION; trap '{FINISH}' TERM; echo works $began >>$LOG; "
    "while true; do sleep 0.05; done"
)


def test_the_files_change_after_the_job_and_the_way_back_deletes_the_build(workdir):
    workdir.chmod(0o755)
    log = workdir / "log"
    log.touch()
    hold = workdir / "hold"
    build = workdir / "build"
    build.mkdir()
    with machines(workdir, 1) as (_, (node,)), ThreadPoolExecutor(1) as thread:
        shop = f"{node.seen}/shop"

        def command(name, script, **keys):
            keys |= {"directory": shop, "env": {"LOG": str(log), "HOLD": str(hold)}}
            return {"name": name, "kind": "command", "run": ["/bin/sh", "-c", script], **keys}

        def deploy(version):
            (build / "version").write_text(f"VERSION={version}\n")
            return node.cli("config", "push", "--yes", f"--file={shop}={build}")

        node.write("shop/version", "VERSION=1\n")
        node.found([command("web", WEB, files=[shop]), command("jobs", JOBS, finishes_jobs=True)])
        node.ok("config", "push", "--yes")
        at_leisure(lambda: "works 1" in log.read_text(), "the first version runs")

        log.write_text("")
        hold.touch()
        pushing = thread.submit(deploy, 2)
        at_leisure(lambda: "finishing" in log.read_text(), "the worker finishes its job")
        assert node.tree("shop")["version"] == "VERSION=1\n"
        assert node.status()["services"][0]["state"] == "running"
        hold.unlink()
        assert pushing.result().returncode == 0, pushing.result().stderr
        first, second, *starts = log.read_text().splitlines()
        assert [first, second] == ["finishing", "job of 1 has read 1"]
        assert sorted(starts) == ["serves 2", "works 2"]

        (build / "new.py").write_text("code")
        assert deploy("bad").returncode == EXIT_REVERTED
        assert node.tree("shop") == {"version": "VERSION=2\n"}
        assert "files_saved" not in json.dumps(node.status())
