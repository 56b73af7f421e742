"""The operator key, and the statements that it signs: in the state, and on a running cluster."""

import os
import shutil

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidArgument, NotFound, Permission, TLSFailed
from nefia.state import restore
from nefia.state.cluster.statements import decode_statement, encode_statement
from nefia.state.commands import Change, PutStatement
from nefia.state.machine import Machine
from nefia.state.records import Refusal, Statement
from nefia.tls import operator_key
from nefia.tls.keystore import OPERATOR_KEY, OPERATOR_PIN, write_files
from nefia.tls.operator_key import require_key, require_pin, require_signed, sign
from tests.cli.fake_daemon import run
from tests.tls.cluster import error_of, new_ca, soon, tls_cluster

pytestmark = pytest.mark.slow


@pytest.fixture
def keys(tmp_path):
    write_files(tmp_path, operator_key.new_files())
    return tmp_path


def test_a_signature_covers_the_cluster_and_every_field(keys):
    statement = sign(keys, "c0ffee", "config", 3, b"body")
    require_signed(keys, "c0ffee", decode_statement(encode_statement(statement)))
    with pytest.raises(Permission):
        require_signed(keys, "decade", statement)
    for change in (
        {"kind": "ca"},
        {"version": 4},
        {"signed_s": 1},
        {"body": b""},
        {"signature": b""},
    ):
        with pytest.raises(Permission):
            require_signed(keys, "c0ffee", evolve(statement, **change))
    with pytest.raises(InvalidArgument):
        decode_statement("junk")


def test_only_its_owner_can_use_the_key_or_change_the_pin(keys, monkeypatch):
    (keys / OPERATOR_KEY).chmod(0o640)
    with pytest.raises(Permission, match="may be read by others"):
        require_key(keys)
    (keys / OPERATOR_PIN).chmod(0o664)
    with pytest.raises(Permission, match="changed by another user"):
        require_pin(keys)
    (keys / OPERATOR_KEY).chmod(0o600)
    other_user = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other_user)
    with pytest.raises(Permission, match="may use"):
        require_key(keys)


@pytest.mark.parametrize(
    ("name", "load"), [(OPERATOR_KEY, require_key), (OPERATOR_PIN, require_pin)]
)
def test_a_missing_or_wrong_file_is_named(keys, name, load):
    for content in (b"", new_ca().key, new_ca().certificate):
        (keys / name).write_bytes(content)
        with pytest.raises(TLSFailed, match=name):
            load(keys)
    (keys / name).unlink()
    with pytest.raises(NotFound, match=name):
        load(keys)


def test_an_existing_cluster_opts_in_and_replaces_its_key(tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    for directory in (first, second):
        directory.mkdir()
        (directory / "nefia.yaml").write_text("")

    def type_on(directory, line):
        return run(*line.split()[1:], "--config", str(directory / "nefia.yaml"))

    printed = type_on(first, "nefia cert operator-key").stdout
    assert type_on(first, "nefia cert operator-key").stdout == printed
    assert type_on(second, printed.strip()[:-4]).exit_code
    assert not type_on(second, printed).exit_code
    require_signed(second, "c", sign(first, "c", "ca", 1, b""))
    assert not (second / OPERATOR_KEY).exists()

    shutil.copy(first / OPERATOR_KEY, second)
    printed = type_on(first, "nefia cert operator-key --replace").stdout
    assert "pins another" in type_on(second, printed.replace("--replace", "")).stderr
    assert not type_on(second, printed).exit_code
    require_signed(second, "c", sign(first, "c", "ca", 1, b""))
    assert not (second / OPERATOR_KEY).exists()


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, [Change(1, "", command)])[0]


def test_versions_only_grow_and_a_snapshot_restore_keeps_them():
    machine, first = Machine(), Statement("config", 1, 0, b"1", b"")
    second = evolve(first, version=2)
    assert not isinstance(apply(machine, PutStatement.of(first)), Refusal)
    saved, digest = list(machine.snapshot_records()), machine.digest()
    assert Machine.from_records(saved).digest() == digest
    for statement in (second, second):
        assert not isinstance(apply(machine, PutStatement.of(statement)), Refusal)
    for stale in (first, evolve(second, body=b"other")):
        assert apply(machine, PutStatement.of(stale)).code == "conflict"
    assert apply(machine, PutStatement.of(evolve(first, version=2**60))).code == "invalid_argument"
    for step in restore.steps("r", saved, 1):
        assert not isinstance(apply(machine, step), Refusal)
    assert machine.replaced == 1
    assert machine.statements.in_order() == [second]


@pytest.mark.simulated
async def test_nodes_accept_only_signed_statements_and_never_go_back():
    async with tls_cluster() as cluster:
        leader, follower, third = cluster.members

        def signed(version):
            return sign(leader.directory, leader.node.cluster_id, "ca", version, b"%d" % version)

        def put(statement):
            return follower.ask(
                "put_statement", statement=encode_statement(statement), forward=True
            )

        def accepted():
            return [each.daemon._provisioner.statements.accepted("ca") for each in cluster.members]

        first, second = signed(1), signed(2)
        await put(first)
        await put(second)
        await soon(lambda: accepted() == [second] * 3)
        assert isinstance(await error_of(put(first)), Conflict)
        forged = evolve(second, version=3)
        assert isinstance(await error_of(put(forged)), Permission)

        # A hostile leader does not verify what it commits.
        await leader.node.replica.change(PutStatement.of(forged))
        await soon(lambda: all("not accepted here" in each.warning for each in cluster.members))
        await third.kill()
        await third.start()
        assert accepted() == [second] * 3

        # A recovery has cut a statement from the log, and only one node had accepted it.
        lost = signed(4)
        await third.daemon._provisioner.statements._accept(lost)
        await third.kill()
        await third.start()
        await soon(lambda: accepted() == [lost] * 3)

        # A node that a recovery left out does not undo what was signed after it.
        await third.daemon._provisioner.statements._accept(signed_at(leader, version=9, signed_s=1))
        await third.kill()
        await third.start()
        await soon(lambda: "from before a recovery" in third.warning)
        assert accepted()[:2] == [lost] * 2


def signed_at(member, **fields):
    statement = Statement("ca", body=b"", signature=b"", **fields)
    signed_bytes = operator_key._signed_bytes(member.node.cluster_id, statement)
    return evolve(statement, signature=require_key(member.directory).sign(signed_bytes))
