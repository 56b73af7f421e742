"""Pushes, joins and drift in a cluster that has a member of an earlier release."""

import json

import pytest

from tests.alerts.servers import WebServer
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines
from tests.processes import free_ports
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]


def services_of(machine):
    """Return services with every kind of value that may hold a secret."""
    [port] = free_ports(1)
    machine.write("nefia/token", "t" * 40, 0o600)
    machine.write("nefia/job.sh", "#!/bin/sh\nexec sleep 1000\n", 0o755)
    job = {"name": "job", "kind": "command", "run": [f"{machine.seen}/nefia/job.sh"]}
    actions = [
        {"action": "exec", "run": ["true", "${host}"]},
        {"action": "enqueue", "queue": "q", "payload": {"a": 1}},
        {"action": "alert", "webhook": "http://127.0.0.1:9/hook"},
    ]
    rule = {"name": "a", "match": {"type": "disk.*", "data": {"used": ">90"}}, "do": actions}
    reactor = {"name": "r", "kind": "reactor", "listen": f"127.0.0.1:{port}", "token_file": "token"}
    return [job | {"env": {"TOKEN": "secret"}}, reactor | {"rules": [rule]}]


def drift_seen_by(leader):
    return [each["config_drift"] for each in leader.call("members")["members"]]


def test_a_cluster_with_a_member_of_0_2_0(workdir):
    with machines(workdir, 2) as (cluster, (old, new)):
        old.release = "6a9db37"
        old.found(services := services_of(old))
        old.ok("config", "push", "--yes")
        new.join(old)
        new.await_versions("1")
        for leader in (old, new):
            cluster.lead_with(leader)
            at_leisure(lambda it=leader: drift_seen_by(it) == [None, None], "both are compared")
            assert "differs" not in json.dumps([old.status(), new.status()])

        for version, sender in enumerate((old, new), 2):
            sender.write("nefia/token", str(version) * 40, 0o600)
            said = sender.ok("config", "push", "--yes")
            assert f"Version {version} is in force on node-1, node-2" in said
        assert "Nothing to push" in new.ok("config", "push", "--yes")
        new.ok("config", "rollback", "--yes")
        assert (old.disk / "nefia/token").read_text() == "2" * 40
        assert new.versions() == ["4", "3", "2", "1"]

        before, own = old.config.read_text(), {"cluster": new.settings()["cluster"]}
        new.write("site/page", "page")
        with_files = services[0] | {"files": [f"{new.seen}/site"]}
        new.config.write_text(json.dumps(own | {"services": [with_files]}))
        assert "does not know files:" in new.refused("config", "push", "--yes")
        services[1]["rules"][0]["do"][0]["user"] = "nobody"
        new.config.write_text(json.dumps(own | {"services": services}))
        assert "upgrade nefia on node-1" in new.refused("config", "push", "--yes")
        assert old.config.read_text() == before


def test_alerts_and_backups_beside_a_member_of_0_6_0(workdir):
    with machines(workdir, 2) as (cluster, (old, new)), WebServer() as web:
        old.release = "fbd323d"
        old.found([{"name": "job", "kind": "command", "run": ["sleep", "infinity"]}])
        new.join(old)
        assert "node-1 is untested: it runs an older" in new.ok("alerts", "add", web.chat_url)
        assert "mattermost" in old.ok("alerts", "list")

        new.write("phrase", "six words are a good passphrase", 0o600)
        back_up = "backup", f"{new.seen}/backup.age", "--passphrase-file", f"{new.seen}/phrase"
        assert "not on record" in new.ok(*back_up)
        assert "0.6 or older" in new.refused("cluster", "backups")
        cluster.lead_with(new)
        new.ok(*back_up)
        assert "lacks the CA key" in new.ok("cluster", "backups")
        assert "0.6 or older" in new.refused("cluster", "backups", "--max-age", "26h")
        at_leisure(lambda: old.status()["digest"] == new.status()["digest"], "equal states")
