"""Drives real daemons as a playbook does: with `-o json`, and with `--if-needed` twice at once."""

import json
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from pyrage.x25519 import Identity

from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.cli.command_tree import leaves
from tests.lab.hosts import TOOLS, needs
from tests.lab.reactors import TOKEN
from tests.lab.site import Site
from tests.lab.tcp import connects
from tests.manual.machines import CLUSTER, ManualMachine, manual_site
from tests.waiting import until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, "wg", "wireguard-go", "dnsmasq"),
]

SERVICES = """services:
  - {name: reactor, kind: reactor, listen: "0.0.0.0:9500", token_file: reactor-token}
  - {name: report, kind: command, run: [/bin/true], schedule: "@yearly", accept_local_data: []}
"""
TESTED_ELSEWHERE = {"bench", "drill", "dev", "watch", "daemon", "guard", "mcp serve", "write-files"}
"""These take long, do not end, or are only for systemd."""
TESTED_ELSEWHERE.add("portal revoke-passkey")  # Only a browser makes one.
TESTED_ELSEWHERE.add("remove-gates")  # It is only for the scripts that remove nefia.
TESTED_ELSEWHERE.add("service logs")  # It prints one object a line.
TESTED_ELSEWHERE.add("setup")  # It needs systemd, as in tests/trials/test_first_hub.py.
TESTED_ELSEWHERE |= {"queue work", "session exec"}  # They print what their commands print.
TESTED_ELSEWHERE |= {"person move", "portal confirm-losses"}  # They need a provider.


class Script:
    def __init__(self) -> None:
        self.untried = leaves().keys() - TESTED_ELSEWHERE

    def run(self, machine: ManualMachine, command: str):
        done = machine.cli(*shlex.split(command), "-o", "json")
        assert done.returncode == 0, f"{command}: {done.stderr}"
        self.untried -= {name for name in self.untried if f"{command} ".startswith(f"{name} ")}
        return json.loads(done.stdout)

    def race(self, machines: list[ManualMachine], command: str):
        """Run the command at once on each, and return the result of the one that made a change."""
        run = partial(self.run, command=f"{command} --if-needed")
        with ThreadPoolExecutor() as threads:
            [made] = [each for each in threads.map(run, machines) if each["changed"]]
        return made


def conflict(machine: ManualMachine, command: str) -> str:
    done = machine.cli(*shlex.split(command), "--if-needed", "-o", "json")
    assert (done.stdout, "error: conflict: " in done.stderr) == ("", True), done.stderr
    return done.stderr


def files_in(machine: ManualMachine, directory: str):
    return {
        p.name: (p.stat().st_mtime_ns, p.read_bytes()) for p in machine.path(directory).iterdir()
    }


def set_up(script: Script, site: Site) -> None:
    first, second = site.machines
    first.install("/etc/nefia/reactor-token", TOKEN, 0o600)
    first.adopt(CLUSTER + SERVICES)
    script.run(first, "tunnel init --virtual-ip 192.0.2.10/24")
    cluster_id = script.run(first, "cluster init --tls --if-needed")["cluster_id"]
    first.type("systemctl start nefia")
    again = script.run(first, "cluster init --tls --if-needed")
    assert again == {"cluster_id": cluster_id, "changed": False}
    site.serving()

    invited, other = (script.run(first, f"cluster invite node-{n}") for n in (2, 3))
    join = f"cluster join {invited['address']} --token={invited['token']}"
    assert script.race([second, second], join)["cluster_id"] == cluster_id
    assert "another invitation" in conflict(second, join.replace(invited["token"], other["token"]))
    second.type("systemctl start nefia")
    until(lambda: second.status()["state"] == "Follower", "it votes")
    before = files_in(second, "/etc/nefia")
    assert script.run(second, f"{join} --if-needed")["changed"] is False
    assert "is 10.99.0.2:9700, not 10.99.0.7:1" in conflict(second, f"{join} --addr 10.99.0.7:1")
    assert "another CA" in conflict(second, join.replace(invited["token"], "A" * 64))
    assert files_in(second, "/etc/nefia") == before

    keys = script.run(first, "cert rotate-ca --without node-3 --dry-run")["members"]
    confirmed = " ".join(f"--confirm {each['key']}" for each in keys)
    assert script.run(first, f"cert rotate-ca --without node-3 {confirmed}")["changed"]
    assert script.run(second, f"{join} --if-needed")["changed"] is False


def add_clients(script: Script, first: ManualMachine, second: ManualMachine) -> None:
    add = "tunnel add anna --preshared-key --dns 10.77.0.1 --output anna.conf"
    peer = script.race([first, second, second], add)["peer"]
    [holder] = [each for each in (first, second) if files_in(each, "/run/home")]
    before = files_in(holder, "/run/home")
    own_key = read_tunnel_file(holder.path("/run/home/anna.conf")).private_key
    assert public_key_of(own_key) == peer["public_key"]
    assert script.run(holder, f"{add} --if-needed")["peer"]["public_key"] == peer["public_key"]
    assert "DNS" in conflict(holder, add.replace("10.77.0.1", "10.77.0.9"))
    assert files_in(holder, "/run/home") == before

    key = public_key_of(new_private_key())
    branch = f"tunnel add branch --public-key {key} --preshared-key --allowed-ips"
    assert "PresharedKey" in script.race([first, second], f"{branch} 10.77.0.50")["config"]
    assert "10.77.0.50/32" in conflict(second, f"{branch} 10.77.0.51")
    assert script.run(second, "tunnel defaults --mtu 1380")["changed"]
    assert script.run(second, "tunnel set branch --group sites")["changed"]
    assert "MTU = 1380" in script.run(second, "tunnel show branch")["config"]
    assert script.run(second, "tunnel connections") == {"copies": []}
    assert script.run(second, "tunnel test")["result"] == "ok"
    assert script.run(second, "tunnel gateway --off --no-push")["gateway"] is False
    for verb in ("rotate", "disable", "enable", "remove"):
        assert script.run(second, f"tunnel {verb} branch")["changed"]
    assert [each["name"] for each in script.run(second, "tunnel list")["peers"]] == ["anna"]
    script.run(second, "tunnel import /etc/wireguard/wg0.conf")


def use_the_state(run) -> None:
    task = run("queue push 1")["task"]["id"]
    token = run("queue claim")["task"]["token"]
    for command in (f"extend {task} {token}", f"fail {task} {token}", f"cancel {task}"):
        run(f"queue {command}")
    run(f"queue retry {task}")
    run(f"queue ack {task} {run('queue claim')['task']['token']}")
    for command in (f"show {task}", "list", "stats", f"remove {task}"):
        run(f"queue {command}")
    session = run("session open --host web-1")["session"]["id"]
    for verb in ("show", "update --cwd /", "touch", "close"):
        run(f"session {verb} {session}")
    run("session list")
    for command in ("put cursor 1", "get cursor", "list", "delete cursor"):
        run(f"kv {command}")
    assert run("event send --type a.b --id mine") == {"id": "mine"}


def operate(run) -> None:
    for command in (
        *("version", "help", "completion bash", "config check", "config push --dry-run"),
        *("config push --yes", "config history", "config diff", "config rollback 1 --dry-run"),
        *("cert ca", "cert issue --node a", "cert inspect a/cluster-cert.pem", "cert operator-key"),
        *(f"cluster {verb}" for verb in ("status", "members", "history", "why", "watch")),
        *("why", "cluster conditions", "cluster backups"),
        *("cluster drain node-2", "cluster resume node-2", "cluster transfer-leader --to node-1"),
        *(f"service {verb} reactor" for verb in ("reload", "stop", "start", "restart")),
        *("service run report", "service run report --wait"),
        *("service list", "cluster snapshot", "snapshot save s", "snapshot inspect s"),
        "snapshot restore s --dry-run",
    ):
        run(command)


def set_up_alerts(run, site: Site) -> None:
    for machine in site.machines:  # Each server tests the channel.
        machine.host.keep(sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "8000")
        until(partial(connects, machine.host, "127.0.0.1", 8000), "the web server listens")
    run("alerts add --heartbeat http://127.0.0.1:8000/ --name pulse")
    for command in ("list", "test pulse", "remove pulse"):
        run(f"alerts {command}")


def answer_dns(run) -> None:
    assert run("tunnel dns on --upstream 192.0.2.53 --force")["changed"]
    for command in ("name files 192.0.2.100", "show", "unname files", "off --yes"):
        run(f"tunnel dns {command}")


def give_access(run, machine: ManualMachine) -> None:
    for command in ("allow staff any --default any", "default none", "show", "revoke staff any"):
        run(f"tunnel access {command}")
    for command in (
        "name wiki 10.1.0.3",
        "who wiki",
        "unname wiki",
        "include a b",
        "uninclude a b",
    ):
        run(f"tunnel access {command}")
    machine.install("/run/home/policy", json.dumps(run("tunnel access export")), 0o600)
    assert run("tunnel access apply policy")["changed"] is False
    run("tunnel access off --yes")
    for command in ("keep 30d", "show", "off --yes"):
        run(f"tunnel log {command}")
    acme = "--acme --acme-directory https://127.0.0.1:1/directory"
    run(f"portal init https://vpn.example.com {acme} --user nobody")
    run("config push --yes")
    for command in ("invite guest --owner Gail", "invitations", "uninvite guest"):
        run(f"tunnel {command}")
    for command in ("login desk", "sign-ins", "sign-out desk", "passkeys", "rechecks", "renew"):
        run(f"portal {command}")
    run("tunnel rename anna laptop")
    assert run("tunnel reissue laptop --lost")["invitation"]["replaces"]
    assert run("tunnel reissue --outdated")["invited"] == []
    assert run("person unassigned")["count"]
    machine.install("/run/home/list.csv", "laptop, Tom\n", 0o600)
    assert run("person assign-many list.csv --keep-key")["changed"]
    for command in (
        "add Ann",
        "assign Ann laptop",
        "set Ann --group a",
        "merge Tom Ann --yes",
        "unassign laptop",
        "list",
    ):
        run(f"person {command}")
    run("tunnel log erase Ann --yes")
    for verb in ("show", "suspend", "resume", "remove"):
        run(f"person {verb} Ann")
    run("person rename Ann Anne")
    run("person delete Anne --yes")
    old_key = run("tunnel replace-key --dry-run")["public_key"]
    new_key = run("tunnel replace-key --yes")["public_key"]
    assert run("tunnel replace-key --dry-run")["public_key"] == new_key != old_key
    assert run("tunnel replace-key --resume --yes")["public_key"] == new_key


def hold_data(run, machine: ManualMachine) -> None:
    machine.type("mkdir /run/home/uploads")
    assert run("data accept --shared /run/home/uploads")["changed"]
    assert not run("data accept --shared /run/home/uploads")["changed"]
    assert "/run/home/uploads" in str(run("data list"))


def back_up(run, machine: ManualMachine) -> None:
    identity = Identity.generate()
    machine.install("/run/home/identity", str(identity), 0o600)
    digest = run(f"backup b --recipient {identity.to_public()}")["sha256"]
    assert run("restore b --identity identity --dry-run")["sha256"] == digest


def change_members(script: Script, first: ManualMachine, second: ManualMachine) -> None:
    add = "cluster add-peer node-2 --addr"
    assert script.run(second, f"{add} {second.address} --if-needed")["changed"] is False
    assert second.address in conflict(second, f"{add} 10.99.0.7:9700")
    script.race([first, first], "cluster remove-peer node-2")
    until(lambda: second.status()["state"] == "Removed", "it knows of its removal")
    assert script.run(second, "cluster remove-peer node-2 --if-needed")["changed"] is False
    assert "revoked" in conflict(first, "cluster remove-peer node-9 --revoke")
    script.race([first, first], f"{add} {second.address}")


def test_every_command_prints_only_json(tmp_path) -> None:
    script = Script()
    with manual_site(tmp_path, count=2) as site:
        first, second = site.machines
        set_up(script, site)
        site.cluster.lead_with(first)
        site.serving()
        add_clients(script, first, second)
        use_the_state(partial(script.run, first))
        operate(partial(script.run, first))
        set_up_alerts(partial(script.run, first), site)
        answer_dns(partial(script.run, first))
        give_access(partial(script.run, first), first)
        hold_data(partial(script.run, first), first)
        back_up(partial(script.run, first), first)
        change_members(script, first, second)
        second.kill()
        first.kill()
        assert script.run(first, "cluster recover --lost node-2")["voters"] == ["node-1"]
    assert script.untried == set()
