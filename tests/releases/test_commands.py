"""Commands that worked with 0.8.0 go on working, once they say where their data is."""

import json
import shutil

import pytest

from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

WITHOUT_THE_KEYS = "1c2f50d"
IDLE = {"name": "idle", "kind": "command", "run": ["sleep", "infinity"], "accept_local_data": []}


def workarounds(machine):
    """Return commands as people wrote them without `directory`, `env_file` and `stop_signal`."""
    own = machine.seen / "app"
    machine.write("app/bin/sleep", '#!/bin/sh\nexec /bin/sleep "$@"\n', 0o755)
    machine.write("app/serve.sh", "exec sleep infinity\n")
    machine.write("app/env", "PORT=8000\n")
    shutil.chown(machine.disk / "app/bin/sleep", "nobody")
    commands = {
        # Root runs a program that belongs to another user, since the checks ignored this PATH.
        "own-path": {"run": ["sleep", "infinity"], "env": {"PATH": f"{own}/bin:/usr/bin:/bin"}},
        "in-directory": {"run": ["sh", "-c", f"cd {own} && exec sh serve.sh"], "user": "nobody"},
        "env-directory": {"run": ["env", "-C", str(own), "sh", "serve.sh"], "user": "nobody"},
        "sourced": {"run": ["sh", "-ac", f". {own}/env; exec sleep infinity"]},
        "other-signal": {
            "run": ["sh", "-c", "sleep infinity & trap 'kill -HUP $!' TERM; wait"],
            "finishes_jobs": True,
        },
        "buffered": {
            "run": ["sh", "-c", 'test -z "$PYTHONUNBUFFERED" && exec sleep infinity'],
            "env": {"PYTHONUNBUFFERED": ""},
        },
        # Only the daemon's PATH has these checks.
        "checked": {
            "run": ["/bin/sleep", "infinity"],
            "env": {"PATH": f"{own}/bin"},
            "can_run": ["/bin/true"],
            "check": ["/bin/true"],
        },
    }
    return [{"name": name, "kind": "command", **keys} for name, keys in commands.items()]


def set_services(machine, services):
    own = {"cluster": machine.settings()["cluster"]}
    machine.config.write_text(json.dumps(own | {"services": services}))


def test_the_workarounds_of_0_8_0_keep_working(workdir):
    workdir.chmod(0o755)
    with machines(workdir, 1) as (_, [node]):
        node.release = WITHOUT_THE_KEYS
        node.found(services := workarounds(node))
        node.ok("config", "push", "--yes")
        at_leisure(node.runs_services, "0.8.0 runs them")

        assert node.stop() == 0
        node.release = None
        assert "belongs to the user nobody" in node.refused("config", "check")
        shutil.chown(node.disk / "app/bin/sleep", "root")
        assert "own-path may be from before" in node.refused("config", "check")
        services = [each | {"accept_local_data": []} for each in services]
        set_services(node, services)
        node.start()
        at_leisure(node.runs_services, "this version runs them")

        node.ok("config", "push", "--yes")
        set_services(node, [*services, IDLE])
        node.ok("config", "push", "--yes")
        node.ok("config", "rollback", "--yes")
        at_leisure(node.runs_services, "they run after a push and a rollback")
        assert [each["failures"] for each in node.status()["services"]] == [0] * len(services)
