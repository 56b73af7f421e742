"""`nefia alerts` with real daemons, a real mail server and the mock of a chat."""

import json
import os
import re
import stat
import subprocess
from pathlib import Path

import pytest

from tests.alerts.servers import HOOK, PASSWORD, MailServer, WebServer
from tests.end_to_end.own_disks import machines, shop_of
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.waiting import at_leisure

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(os.geteuid() != 0, reason="the commands need root"),
    pytest.mark.filterwarnings("ignore::UserWarning:aiosmtpd"),
]

SERVICE = {"name": "app", "kind": "command", "run": ["sleep", "infinity"]}
FILE = "nefia/alerts.json"


def add(daemon: Daemon, text: str, *options: str) -> subprocess.CompletedProcess[str]:
    argv = daemon.argv("alerts", "add", *options)
    return subprocess.run(argv, input=text, capture_output=True, text=True, timeout=300)


def holders(directory: Path, secret: str) -> set[str]:
    files = (each for each in directory.rglob("*") if each.is_file())
    return {str(it.relative_to(directory)) for it in files if secret.encode() in it.read_bytes()}


def test_a_channel_reaches_the_servers_and_no_witness(workdir: Path) -> None:
    with machines(workdir, 3) as (_, (first, second, witness)), MailServer() as mail:
        first.found([SERVICE])
        second.join(first)
        witness.join(first, "--witness")
        assert "is a witness" in add(witness, mail.url()).stderr

        before = second.config.read_text()
        second.config.write_text(before.replace("infinity", "1234567"))
        assert "would be pushed too" in add(second, mail.url()).stderr
        assert not (second.disk / FILE).exists()
        second.config.write_text(before)

        added = add(second, f"{mail.url()}\n", "--cluster", "office")
        assert added.returncode == 0, added.stderr
        assert stat.S_IMODE((first.disk / FILE).stat().st_mode) == 0o600
        assert mail.mails[-1].subject == "office: a test of the alerts"
        assert [each.text.split()[4] for each in mail.mails[-2:]] == ["node-2.", "node-1."]
        assert "node-3" not in added.stdout + added.stderr
        assert "email" in (listed := first.ok("alerts", "list"))
        assert PASSWORD not in added.stdout + added.stderr + listed + first.ok(
            "config", "diff", "0"
        )

        second.kill()
        at_leisure(lambda: "node-2 is down" in mail.mails[-1].subject, "a mail", 120)
        assert holders(witness.disk, PASSWORD) == set()
        assert {each.split("/")[1] for each in holders(first.disk, PASSWORD)} == {
            "alerts.json",
            ".push",
        }
        second.start()
        at_leisure(lambda: "all clear" in mail.mails[-1].subject, "the all-clear", 120)

        assert "Now nobody is told" in first.ok("alerts", "remove", "email")
        assert json.loads(second.cli("alerts", "list", "-o", "json").stdout) == {"channels": []}


def test_a_new_channel_neither_pushes_nor_undoes_other_edits(workdir: Path) -> None:
    with machines(workdir, 2) as (_, (leader, standby)), MailServer() as mail:
        leader.found([shop_of(leader)])
        standby.join(leader)
        leader.ok("config", "push", "--yes")
        standby.config.write_text(standby.config.read_text().replace("command", "half an edit"))
        standby.write("shop/version", "VERSION=2\n")
        leader.write("shop/version", "VERSION=3\n")
        settings = standby.config.read_text()

        added = add(leader, mail.url())

        assert added.returncode == 0, added.stderr
        assert (standby.disk / FILE).read_text() == (leader.disk / FILE).read_text()
        assert standby.config.read_text() == settings
        assert standby.tree("shop")["version"] == "VERSION=2\n"
        assert leader.tree("shop")["version"] == "VERSION=3\n"
        assert re.findall(r"serving \d", leader.ok("service", "logs", "web")) == ["serving 1"]
        assert "VERSION" not in leader.ok("config", "diff", "--show-secrets", "1", "2")


def changed(done: subprocess.CompletedProcess[str]) -> bool:
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["changed"]


def test_a_repetition_and_a_rollback_leave_the_channels_alone(workdir: Path) -> None:
    with machines(workdir, 2) as (_, (first, second)), WebServer() as web:
        first.found([SERVICE])
        second.join(first)
        assert changed(add(first, web.ping_url, "--heartbeat", "-o", "json"))
        first.config.write_text(first.config.read_text().replace("infinity", "1234567"))
        assert changed(first.cli("config", "push", "--yes", "-o", "json"))
        assert not changed(first.cli("config", "push", "--yes", "-o", "json"))
        assert changed(add(first, web.chat_url, "-o", "json"))
        assert not changed(add(second, web.chat_url, "-o", "json"))
        assert len(web.posts) == 4, "each add is tested by each server"
        web.is_broken = True
        assert "the test has failed" in add(second, web.chat_url).stderr
        first.ok("alerts", "remove", "heartbeat")
        channels = (first.disk / FILE).read_text()

        assert "Name a version" in second.refused("config", "rollback", "--yes")
        assert "stay as they are" in second.ok("config", "rollback", "1", "--yes")
        for each in (first, second):
            assert "infinity" in each.config.read_text()
            assert (each.disk / FILE).read_text() == channels


def test_a_deleted_mailbox_and_a_dead_standby_block_nothing(workdir: Path) -> None:
    with machines(workdir, 3) as (_, (first, second, third)), MailServer() as mail:
        first.found([SERVICE])
        second.join(first)
        third.join(first)
        assert add(first, f"{mail.url()},bob@example.org").returncode == 0
        mail.refusing["bob@example.org"] = 550
        mail.mails.clear()
        third.kill()
        at_leisure(lambda: any("[alert_refused]" in it.text for it in mail.mails), "a warning", 120)
        assert len([it for it in mail.mails if "node-3 is down" in it.subject]) == 1
        assert "bo...@example.org" in second.ok("alerts", "list")

        added = add(first, mail.url())
        assert added.returncode == 0, added.stderr
        assert "node-3 is untested: it is not reachable" in added.stderr


def test_mistakes_change_nothing_and_quote_no_url(workdir: Path) -> None:
    with new_cluster(workdir, 1, raft=PATIENT) as cluster, WebServer() as web:
        (node,) = cluster.daemons
        node.config.write_text("cluster:\n  enabled: false\n")
        node.start()
        node.wait_ready()
        cluster.wait_leader()
        file = node.config.with_name("alerts.json")
        for text, options, why in (
            ("", (), "stdin has 0 lines"),
            (f"{web.chat_url}\n{web.chat_url}", (), "stdin has 2 lines"),
            (HOOK, (), "that is no URL"),
            (web.chat_url + "x" * 5000, (), "longer than 4096"),
            (web.chat_url, ("--heartbeat",), "a heartbeat needs an http://"),
            (web.chat_url, ("--name", "a b"), "--name takes"),
            (f"{web.chat_url}x", (), "the status 404"),
        ):
            refused = add(node, text, *options)
            assert refused.returncode != 0
            assert why in refused.stderr
            assert "Nothing was changed" in refused.stderr
            assert HOOK not in refused.stdout + refused.stderr
            assert not file.exists()

        assert add(node, web.chat_url).returncode == 0
        assert add(node, web.chat_url, "--name", "chat").returncode == 0
        assert "exists already" in add(node, web.ping_url, "--heartbeat", "--name", "chat").stderr
        listed = json.loads(node.cli("alerts", "list", "-o", "json").stdout)["channels"]
        assert [(each["name"], each["waiting"]) for each in listed] == [("chat", 0)]
        assert "the channels are: chat" in node.cli("alerts", "remove", "other").stderr
        web.is_broken = True
        assert "chat: the server has answered with" in node.cli("alerts", "test").stderr

        file.write_text(file.read_text()[:-10])
        corrupt = node.cli("alerts", "list")
        assert "is corrupt" in corrupt.stderr
        assert HOOK not in corrupt.stderr
        at_leisure(lambda: "alert channels" in str(node.status()), "a warning", 120)
