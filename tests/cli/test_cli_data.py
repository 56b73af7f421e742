"""`nefia data` marks real directories, and takes its marks back if the daemon refuses them."""

import errno
import json
import os
from pathlib import Path

import pytest

from nefia.base.errors import Conflict, OutcomeUnknown
from nefia.config.data_places import Place
from nefia.guard.ipc import Share
from nefia.services.data import directories
from nefia.services.shares.locate import Found
from tests.cli.answers import STATUS
from tests.cli.fake_daemon import FakeDaemon, run


class Machine(FakeDaemon):
    """node-1, with the data `rows` and the share `uploads`."""

    def __init__(self, directory):
        silent = {"id": "node-2", "address": "", "state": "Unreachable", "reachable": False}
        super().__init__(
            directory,
            status=STATUS,
            members={"members": [{**silent, "local": False, "voter": True}]},
            data_list=self._list,
            data_accept=self._accept,
        )
        self.rows = Place(str(directory / "rows"), is_shared=False)
        self.uploads = Place(str(directory / "uploads"), is_shared=True)
        self.file = directory / "nefia.yaml"
        self.records = {}
        self.refusal = None
        self.left = []
        for each in (self.rows, self.uploads):
            os.mkdir(each.path)
        self.declare(data=[self.rows.path], shared_data=[self.uploads.path])

    def declare(self, **keys):
        service = {"name": "shop", "kind": "command", "run": ["true"], **keys}
        self.file.write_text(json.dumps({"services": [service]}))

    def accept(self, *arguments):
        return run("data", "accept", *arguments)

    @property
    def asked(self):
        return [each.params for each in self.requests if each.action == "data_accept"][-1]

    def _list(self, _):
        return {"directories": [{"path": path, **it} for path, it in self.records.items()]}

    def _accept(self, request):
        for each in [] if self.refusal else request.params.directories:
            holder = "" if each.is_shared else "node-1"
            self.records[each.path] = {"holder": holder, "token": request.params.token}
        return self.refusal or {"left": self.left}


@pytest.fixture
def machine(tmp_path, monkeypatch):
    try:
        os.setxattr(tmp_path, "user.probe", b"")
    except OSError:
        pytest.skip("needs extended attributes")
    monkeypatch.setattr("nefia.base.linux.syncfs", lambda descriptor: None)
    with Machine(tmp_path) as machine:
        monkeypatch.setenv("NEFIA_CONFIG", str(machine.file))
        yield machine


def test_each_declared_directory_is_marked_once(machine):
    rows, uploads = machine.rows.path, machine.uploads.path
    result = machine.accept()
    assert result.stdout == f"{rows} is on node-1.\n{uploads} is a share.\n", result.stderr
    assert directories.has_mark(machine.rows, machine.asked.token)
    assert directories.has_mark(machine.uploads, machine.asked.token)
    assert {*machine.asked.services["shop"]} == {rows, uploads}
    assert not machine.asked.accept_loss

    assert machine.accept().stdout.count(", as before.") == 2
    assert machine.asked.directories == []
    assert not json.loads(machine.accept("-o", "json").stdout)["changed"]


@pytest.mark.parametrize("change", [{"is_void": True}, {"holder": "node-2"}, {"token": "0" * 32}])
def test_an_outdated_record_gets_a_new_mark_in_place_of_the_old(machine, change):
    machine.accept()
    old = machine.asked.token
    machine.records[machine.rows.path] |= change
    assert json.loads(machine.accept("-o", "json").stdout)["changed"]
    assert [each.path for each in machine.asked.directories] == [machine.rows.path]
    assert not directories.has_mark(machine.rows, old)


@pytest.mark.parametrize(
    ("error", "stays"), [(Conflict("it differs"), False), (OutcomeUnknown("no answer"), True)]
)
def test_a_mark_stays_only_if_it_may_have_been_recorded(machine, error, stays):
    machine.refusal = error
    assert machine.accept().exit_code
    for each in (machine.rows, machine.uploads):
        assert directories.has_mark(each, machine.asked.token) == stays


def test_a_share_is_given_up_only_by_name(machine):
    machine.accept()
    machine.records[machine.uploads.path]["token"] = "0" * 32
    assert "is not the share that was accepted" in machine.accept("--accept-loss").stderr
    assert not machine.asked.accept_loss
    assert machine.accept("--accept-loss", machine.uploads.path).exit_code == 0
    assert (machine.asked.accept_loss, machine.asked.services) == (True, {})


def test_a_directory_may_be_accepted_before_it_is_declared(machine):
    machine.declare()
    said = machine.accept().stderr
    assert "no service in this node's nefia.yaml has data" in said
    assert "already made a change" not in said
    assert machine.accept("--shared", machine.rows.path).stdout.endswith("is a share.\n")
    machine.left = ["/srv/old"]
    assert machine.accept().stdout == "The services leave /srv/old.\n"


@pytest.mark.parametrize(
    ("path", "said"), [("/no/such/place", "there is no"), ("/", "whole machine")]
)
def test_a_wrong_path_reaches_no_daemon(machine, path, said, monkeypatch):
    monkeypatch.setattr(os, "setxattr", None)
    assert said in machine.accept(path).stderr
    assert "data_accept" not in [each.action for each in machine.requests]


@pytest.mark.parametrize(("call", "said"), [("setxattr", "marked"), ("getxattr", "read")])
def test_a_failing_disk_is_named(machine, monkeypatch, call, said):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    machine.accept(machine.uploads.path if call == "setxattr" else machine.rows.path)
    monkeypatch.setattr(os, call, fail)
    assert f"rows cannot be {said}: Input/output error" in machine.accept().stderr


def test_the_list_shows_holders_and_void_records(machine):
    machine.records = {"/a": {"holder": "node-2", "is_void": True}, "/b": {"holder": ""}}
    head, *rows = [line.split() for line in run("data", "list").stdout.splitlines()]
    assert head == ["DIRECTORY", "HOLDER", "STATE"]
    assert rows == [["/a", "node-2", "void"], ["/b", "(shared)", "accepted"]]
    assert len(json.loads(run("data", "list", "-o", "json").stdout)["directories"]) == 2


@pytest.mark.parametrize("kind", ["command", "hook"])
def test_a_share_may_be_a_volume_only_behind_a_service_that_can_mount(machine, kind):
    keys = {"command": {"run": ["true"]}, "hook": {"on_promote": ["true"], "on_demote": ["true"]}}
    first = {"name": "first", "kind": kind, **keys[kind]}
    shop = {"name": "shop", "kind": "hook", "shared_data": [machine.uploads.path], **keys["hook"]}
    machine.file.write_text(json.dumps({"services": [first, shop]}))
    assert machine.accept().exit_code == 0
    assert [each.may_be_volume for each in machine.asked.directories] == [kind == "hook"]


def test_the_holder_is_passed_on(machine):
    assert machine.accept("--holder", "node-1").exit_code == 0
    assert (machine.asked.holder, machine.asked.accept_loss) == ("node-1", False)


@pytest.mark.parametrize("place", ["rows", "uploads"])
@pytest.mark.parametrize("target", ["/srv/real/db", "../" * 20 + "srv/real/db"])
@pytest.mark.parametrize("key", ["accept_local_data", "files"])
def test_a_link_that_leaves_the_declared_directories_is_refused(machine, place, target, key):
    below = Path(getattr(machine, place).path, "below")
    below.mkdir()
    (below / "db").symlink_to(target)

    refused = machine.accept("--holder", "node-1")

    assert refused.exit_code != 0
    assert f"{below}/db leads to /srv/real/db" in refused.stderr
    assert machine.records == {}
    assert os.listdir(machine.uploads.path) in ([], ["below"])

    places = {"data": [machine.rows.path], "shared_data": [machine.uploads.path]}
    machine.declare(**places, **{key: ["/srv/real"]})
    assert machine.accept().exit_code == 0


@pytest.mark.parametrize("directory", ["/var/cache/shop", "/var/tmp/shop"])
def test_a_link_to_a_lasting_place_that_every_command_can_write_is_refused(machine, directory):
    Path(machine.rows.path, "db").symlink_to(f"{directory}/db")
    assert f"{directory}/db" in machine.accept().stderr
    assert machine.records == {}

    machine.declare(data=[machine.rows.path], accept_local_data=[directory])
    assert machine.accept().exit_code == 0


@pytest.mark.parametrize("target", ["rows-2", "../uploads", "/usr/bin/python3", "/run/db.sock"])
def test_other_links_leave_no_data_behind(machine, monkeypatch, target):
    monkeypatch.setattr("nefia.cli.data.FLEETING", ("/run",))
    Path(machine.rows.path, "link").symlink_to(target)
    assert machine.accept().exit_code == 0


def test_an_accepted_loss_includes_what_a_link_leads_to(machine):
    Path(machine.rows.path, "db").symlink_to("/srv/real/db")
    assert machine.accept("--accept-loss").exit_code == 0


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may run a project")
def test_a_containers_link_means_nothing_on_the_machine(machine):
    Path(machine.rows.path, "current").symlink_to("/data/releases/3")
    machine.declare(kind="compose", file="/srv/shop/compose.yaml", data=[machine.rows.path])
    machine.file.write_text(machine.file.read_text().replace('"run": ["true"], ', ""))
    assert machine.accept().exit_code == 0


def test_a_repeated_accept_postdates_the_token_that_0_10_0_has_made(machine):
    machine.accept()
    [token] = Path(machine.uploads.path).iterdir()
    os.utime(token, (0, 0))
    assert machine.accept(machine.uploads.path).exit_code == 0
    assert token.stat().st_mtime > token.stat().st_ctime


def test_a_directory_that_is_not_there_may_be_the_wrong_one(machine):
    os.rmdir(machine.rows.path)
    refusal = machine.accept().stderr
    assert "not_found" in refusal
    assert machine.rows.path in refusal
    assert "nefia.yaml" in refusal


def test_a_new_share_that_cannot_be_fenced_needs_a_yes(machine, monkeypatch):
    cifs = Found(Share("/mnt/nas", "/mnt/nas"), why_exposed="it is CIFS")
    monkeypatch.setattr("nefia.services.shares.advice.share_at", lambda path, own: cifs)
    refused = machine.accept()
    assert "/mnt/nas can overwrite" in refused.stderr
    assert "--yes" in refused.stderr
    assert machine.records == {}
    assert os.listdir(machine.uploads.path) == []

    assert machine.accept("--yes").exit_code == 0
    assert machine.accept().exit_code == 0


def test_a_script_is_told_that_a_silent_holder_may_still_save(machine):
    machine.records[machine.rows.path] = {"holder": "node-2", "token": "0" * 32}
    result = machine.accept("--accept-loss")
    assert result.exit_code == 0, result.stderr
    assert "node-2 does not answer" in result.stderr
