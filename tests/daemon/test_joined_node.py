"""A node that joins ends with what the members run: their edits, owners, modes and `http:`."""

import grp
import json
import os
import pwd
import shlex
import shutil
import tempfile
from copy import copy
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import UNSET
from ruamel.yaml import YAML

from nefia.api.status import ConfigVersions
from nefia.base.errors import ServiceFailed
from nefia.cli import units
from nefia.cli.cluster import join as join_command
from nefia.config import load
from nefia.config.migrations import carried_over
from nefia.config.push.store import PushStore, Version
from nefia.hub.link import joining
from nefia.provisioning.join_answer import Owner
from nefia.state.cluster.statements import encode_statement
from nefia.state.records import Statement
from nefia.tls.certificates import NODE_LIFETIME, KeyPair, private_key, private_key_pem, sign_node
from nefia.tls.keystore import CERT, KEY, STATEMENTS, write_file
from tests.daemon.commands import TOKEN, add_reactor, nefia
from tests.daemon.inviting import scene  # noqa: F401 - a fixture
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.processes import free_ports
from tests.tls.chains import Shape, issue
from tests.tls.cluster import soon, tls_cluster

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push and give files away"),
    pytest.mark.slow,
]
USER, GROUP = pwd.getpwuid(1).pw_name, grp.getgrgid(1).gr_name


async def invited(cluster, name):
    """Return a machine that the first member has invited, and the words with which it joins."""
    first, [port] = cluster.members[0], free_ports(1)
    new = copy(first)
    new.id, new.address, new.directory = name, f"127.0.0.1:{port}", cluster.directory / name
    new.setup, new.daemon = copy(first.setup), None
    new.setup.config = str(new.directory / "nefia.yaml")
    answer = await nefia(first.setup.config, "cluster", "invite", name)
    assert answer.exit_code == 0, answer.stderr
    line = answer.stdout
    place = ["--state-dir", str(new.directory / "state"), "--addr", new.address]
    return new, [new.setup.config, *shlex.split(line)[1:], *place]


@pytest.mark.release
async def test_a_joined_node_keeps_the_edits_since_the_last_push():
    async with tls_cluster() as cluster:
        first = cluster.members[0]
        add_reactor(first)
        assert (await nefia(first.setup.config, "config", "push", "--yes")).exit_code == 0
        for member in cluster.members:
            (member.directory / "token").write_text("n" * 40)
        new, words = await invited(cluster, "node-4")
        joined = await nefia(*words)
        assert joined.exit_code == 0, joined.stderr
        await new.start()
        await soon(lambda: new.node.status().config_version == ConfigVersions(cluster=1, node=1))
        await soon(lambda: "node-4" in first.node.configuration.voters)
        config = load(Path(new.setup.config), state_dir=None, environ={}, is_root=True)
        assert config.services[0].token_file.read_text() == "n" * 40 != TOKEN
        events = (await first.ask("history"))["events"]
        found = [(each["code"], each["asked_by"]) for each in events if each["node_id"] == "node-4"]
        assert [code for code, _ in found[:3]] == ["invited", "invitation_used", "added"]
        assert len({user for _, user in found[:3]}) == 1
        assert found[0][1].endswith(" on node-1")


@pytest.mark.release
async def test_a_member_with_an_edit_of_its_own_invites_only_by_force():
    async with tls_cluster() as cluster:
        first = cluster.members[0]
        add_reactor(first)
        assert (await nefia(first.setup.config, "config", "push", "--yes")).exit_code == 0
        path = first.directory / Path(first.setup.config).name
        settings = YAML(typ="safe").load(path)
        settings["services"][0]["stop_timeout"] = "7s"
        path.write_text(json.dumps(settings))
        await first.daemon._reload()
        await soon(lambda: first.node.drift_monitor.unpushed_edits())
        invite = (first.setup.config, "cluster", "invite", "node-4")
        refused = await nefia(*invite)
        assert refused.exit_code != 0
        assert "in services[0].stop_timeout." in refused.stderr
        assert (await nefia(*invite, "--force")).exit_code == 0


@pytest.mark.release
async def test_the_only_member_with_the_ca_key_is_removed_only_if_confirmed():
    async with tls_cluster() as cluster:
        first = cluster.members[0]
        remove = (first.setup.config, "cluster", "remove-peer", first.id, "--forward")
        refused = await nefia(*remove)
        assert refused.stderr.startswith(f"error: loss_not_accepted: {first.id} ")
        assert "--yes" in refused.stderr
        assert (await nefia(*remove, "--dry-run")).exit_code == 0
        assert first.id in first.node.configuration.ids
        assert (await nefia(*remove, "--yes")).exit_code == 0


async def test_revoking_an_invited_node_locks_it_out_and_ends_its_token():
    async with tls_cluster() as cluster:
        first = cluster.members[0]
        thief, words = await invited(cluster, "thief")
        assert (await nefia(*words)).exit_code == 0
        _, unused = await invited(cluster, "unused")
        for name in ("thief", "unused"):
            revoke = "cluster", "remove-peer", "--id", name, "--revoke"
            assert (await nefia(first.setup.config, *revoke)).exit_code == 0
        assert (await nefia(*unused)).exit_code != 0
        await soon(lambda: not first.daemon._provisioner.inviter.pending())
        await thief.start()
        added = await nefia(
            first.setup.config, "cluster", "add-peer", "--id", "thief", "--addr", thief.address
        )
        assert "were revoked" in added.stderr


class Elsewhere:
    """Joins a stub member as if on another machine: the member's files are gone once they are
    sent, and `before` is called in their place."""

    def __init__(self, member, shared, monkeypatch):
        self.scene, self.shared, self.config = (
            member,
            shared,
            shared.parent / "etc/nefia/nefia.yaml",
        )
        self.before = lambda answer: None
        ask = join_command.ask

        def asked(*arguments):
            answer, address = ask(*arguments)
            shared.rename(shared.with_name("sent"))
            self.before(answer)
            return answer, address

        monkeypatch.setattr(join_command, "ask", asked)

    def configure(self, **keys):
        path = self.scene.directory / "nefia.yaml"
        path.write_text(json.dumps(json.loads(path.read_text()) | keys))
        self.scene.reload()

    async def join(self, *options):
        address, token = await self.scene.invite()
        state = "--state-dir", str(self.shared.with_name("state"))
        self.words = self.config, "cluster", "join", address, "--token", str(token), *state
        return await nefia(*self.words, "--addr", "127.0.0.2:7", *options)

    def loaded(self):
        return load(self.config, state_dir=None, environ={}, is_root=True)


@pytest.fixture
def elsewhere(scene, monkeypatch):  # noqa: F811
    with tempfile.TemporaryDirectory(prefix="nefia-") as name:
        (shared := Path(name, "shared")).mkdir()
        for directory in (shared, shared.parent):
            directory.chmod(0o755)
        monkeypatch.setattr("nefia.config.service_files.WIREGUARD_DIRECTORY", shared)
        yield Elsewhere(scene, shared, monkeypatch)


def command(*arguments, **keys):
    return [{"name": "a", "kind": "command", "run": ["true", *map(str, arguments)], **keys}]


def standing(path):
    found = path.stat()
    return found.st_uid, found.st_gid, found.st_mode & 0o777


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("wanted", [(1, 1, 0o600), (1, 0, 0o400), (0, 1, 0o640), (0, 1, 0o644)])
async def test_a_file_keeps_its_owners(elsewhere, wanted):
    write_file(path := elsewhere.shared / "secret", b"s", wanted[2])
    os.chown(path, *wanted[:2])
    elsewhere.configure(services=command(path))
    result = await elsewhere.join()
    assert result.exit_code == 0, result.stderr
    assert standing(path) == wanted


async def test_a_file_in_a_users_closed_directory_stays_readable_for_that_user(elsewhere):
    write_file(path := elsewhere.shared / "app/secret", b"s", 0o644)
    os.chown(path.parent, 1, 1)
    elsewhere.configure(services=command(path))
    assert (await elsewhere.join()).exit_code == 0
    assert standing(path) == (1, 0, 0o600)


@pytest.mark.parametrize("what", ["user", "group"])
async def test_nothing_is_written_while_an_owner_is_missing(elsewhere, what):
    write_file(path := elsewhere.shared / "secret", b"s", 0o640)
    elsewhere.configure(services=command(path))

    def rename(answer):
        [file] = answer.files
        file.owner, file.group = (
            (Owner("absent7", ""), "") if what == "user" else (UNSET, "absent7")
        )

    elsewhere.before = rename
    result = await elsewhere.join()
    assert f'belongs to the {what} "absent7", which this machine lacks' in result.stderr
    assert not any(each.exists() for each in (path, elsewhere.config))


async def test_the_new_directory_is_open_as_that_of_the_package(elsewhere):
    before = os.umask(0o077)
    try:
        assert (await elsewhere.join()).exit_code == 0
    finally:
        os.umask(before)
    directory = elsewhere.config.parent
    assert [standing(each)[2] for each in (directory.parent, directory)] == [0o755] * 2
    assert [standing(directory / name)[2] for name in (CERT, KEY)] == [0o644, 0o600]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("there", "here"),
    [("0.0.0.0", "0.0.0.0"), ("127.0.0.1", "127.0.0.2"), ("[::1]", "[::1]"), ("192.0.2.9", None)],
)
async def test_http_listens_on_the_new_nodes_own_address(elsewhere, there, here):
    [port] = free_ports(1)
    elsewhere.configure(http={"listen": f"{there}:{port}", "hosts": ["node-1.a.test", "a.test"]})
    result = await elsewhere.join()
    http = elsewhere.loaded().http
    assert http.listen == (here and f"{here}:{port}")
    assert http.hosts == (("node-2.a.test", "a.test") if here else ())
    assert ("http: is not copied" in result.stderr) == (here is None)


@pytest.mark.release
@pytest.mark.parametrize("is_valid", [True, False])
async def test_the_files_of_a_unit_replace_those_of_its_package(elsewhere, is_valid):
    write_file(path := elsewhere.shared / "haproxy.cfg", b"ours", 0o640)
    shutil.chown(path, USER, GROUP)
    validate = ["true" if is_valid else "false"]
    elsewhere.configure(services=command(files=[str(path)], validate=validate))
    elsewhere.before = lambda answer: write_file(path, b"stock", 0o644)
    result = await elsewhere.join()
    assert (result.exit_code == 0, elsewhere.config.exists()) == (is_valid, is_valid), result.stderr
    assert path.read_bytes() == (b"ours" if is_valid else b"stock")
    assert ("validate of a refuses the files" in result.stderr) != is_valid
    if is_valid:
        assert standing(path) == (1, 1, 0o640)
        copies = elsewhere.config.parent / ".push/before-join"
        assert (copies / path.relative_to("/")).read_bytes() == b"stock"


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("pushes", [0, 3])
async def test_an_older_script_is_replaced_once_there_was_a_push(elsewhere, pushes):
    write_file(path := elsewhere.shared / "up.sh", b"ours", 0o755)
    elsewhere.configure(services=command(path))
    version = Version(pushes, b"d" * 32) if pushes else Version()

    def before(answer):
        write_file(path, b"older", 0o755)
        statements = [encode_statement(Statement("config", pushes, 1, version.digest, b"s" * 64))]
        saved = {"cluster_id": answer.cluster_id, "statements": statements if pushes else []}
        answer.trust[STATEMENTS] = json.dumps(saved)
        answer.installed = version

    elsewhere.before = before
    result = await elsewhere.join()
    assert path.read_bytes() == (b"ours" if pushes else b"older")
    assert ("was kept" in result.stderr) == (not pushes)
    assert PushStore(elsewhere.config).installed() == version


@pytest.mark.release
async def test_a_certificate_that_cannot_connect_is_not_written(elsewhere):
    limited = issue(Shape(usages=("serverAuth",)), "servers")

    def before(answer):
        answer.authority = limited.pem.decode()
        key = private_key((elsewhere.config.parent / join_command.PENDING_KEY).read_bytes())
        signer = KeyPair(limited.pem, private_key_pem(limited.key))
        pem = sign_node(signer, "node-2", key.public_key(), NODE_LIFETIME, datetime.now(UTC))
        answer.certificate = pem.decode()

    elsewhere.before = before
    refused = await elsewhere.join()
    assert "CN=servers may not issue certificates" in refused.stderr
    assert "Nothing was changed." in refused.stderr
    assert [path.name for path in elsewhere.config.parent.iterdir()] == [join_command.PENDING_KEY]


async def test_a_repeated_join_names_the_cluster_before_the_first_start(elsewhere):
    first = json.loads((await elsewhere.join("--if-needed", "-o", "json")).stdout)
    again = json.loads((await nefia(*elsewhere.words, "--if-needed", "-o", "json")).stdout)
    assert again == first | {"changed": False}
    assert again["cluster_id"] == elsewhere.scene.member.cluster_id


async def test_the_same_line_continues_after_a_failed_start(elsewhere, monkeypatch):
    monkeypatch.setattr(units, "require_units", Mock())
    monkeypatch.setattr(units, "start", start := Mock(side_effect=[ServiceFailed("masked"), None]))
    assert "masked" in (await elsewhere.join("--start")).stderr
    again = await nefia(*elsewhere.words, "--start")
    assert (again.exit_code, start.call_count) == (0, 2)
    assert "has joined already" in again.stdout


async def test_only_the_key_is_kept_while_a_link_has_the_tunnels_name(elsewhere, monkeypatch):
    key = "cGFzc3dvcmRwYXNzd29yZHBhc3N3b3JkcGFzc3dvcmQ="
    text = f"[Interface]\nPrivateKey = {key}\nListenPort = 7\n"
    write_file(path := elsewhere.shared / "lo.conf", text.encode(), 0o600)
    elsewhere.configure(services=[{"name": "hub", "kind": "wireguard", "config": str(path)}])
    result = await elsewhere.join()
    assert "the cluster's tunnel is lo, but this machine has a lo of its own" in result.stderr
    assert not any(each.exists() for each in (path, elsewhere.config))
    assert elsewhere.config.with_name(join_command.PENDING_KEY).exists()

    monkeypatch.setattr(joining, "why_foreign", lambda *_: "")
    elsewhere.shared.with_name("sent").rename(elsewhere.shared)
    again = await nefia(*elsewhere.words, "--addr", "127.0.0.2:7")
    assert again.exit_code == 0, again.stderr


@pytest.mark.release
@pytest.mark.parametrize("record", [{}, {"shop": ["ab" * 32]}])
async def test_a_joined_node_knows_which_services_ran_before_the_upgrade(record):
    async with tls_cluster() as cluster:
        carried_over.write(cluster.members[0].setup.load().state_dir, record)
        new, words = await invited(cluster, "node-4")
        assert (await nefia(*words)).exit_code == 0
        config = load(Path(new.setup.config), state_dir=None, environ={}, is_root=True)
        assert carried_over.read(config) == record
