"""`nefia config push`, `invite` and `join` against real daemons with TLS, on simulated time."""

import json
import os
import shlex
from datetime import timedelta
from functools import partial

import pytest
import trio

from nefia.api.status import ConfigVersions
from nefia.base.errors import OutcomeUnknown, Permission
from nefia.cli.cluster.join import _operator_files
from nefia.config import load
from nefia.config.push.store import PushStore, Version
from nefia.provisioning.push.requirements import new_obstacles
from nefia.tls.invitation import Token, seal_key
from nefia.tls.keystore import OPERATOR_KEY, OPERATOR_PIN, STATEMENTS
from nefia.tls.openssl import ed25519
from nefia.tls.operator_key import new_files
from tests.cli.fake_daemon import FakeDaemon, run
from tests.daemon.commands import TOKEN, add_reactor, nefia
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import Cluster, new_ca, soon, tls_cluster

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.slow,
]


async def joined(inviter, directory, *options):
    """Invite a machine and join it. Return its files."""
    invited = await nefia(inviter.setup.config, "cluster", "invite", directory.name, *options)
    words = shlex.split(invited.stdout)[1:]
    place = ("--state-dir", str(directory / "state"), "--addr", "127.0.0.1:7")
    result = await nefia(directory / "nefia.yaml", *words, *place)
    assert result.exit_code == 0, result.stderr
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


async def roll_back(config, member):
    """Push a wrong token, and return to version 1 with an invalid nefia.yaml."""
    token, wrong = member.directory / "token", "w" * 40
    token.write_text(wrong)
    assert (await config("diff")).stdout == f"file {token}: changed (content hidden)\n"
    assert f"+ {wrong}" in (await config("diff", "--show-secrets")).stdout
    await config("push", "--yes")
    path = trio.Path(member.setup.config)
    await path.write_text((await path.read_text()).replace('"reactor"', '"reaktor"'))
    # The first token may have been replaced because it was stolen.
    assert "would accept tokens again" in (await config("rollback", "--yes")).stderr
    assert token.read_text() == wrong
    assert "Version 3 is in force on node-1, node-2, node-3, with the files of version 1." in (
        (await config("rollback", "--yes", "--force")).stdout
    )
    assert token.read_text() == TOKEN
    listed = json.loads((await config("history", "-o", "json")).stdout)["versions"]
    assert [(it["name"], it["node"], it["verified"], it["in_force"]) for it in listed] == [
        ("3", "node-2", True, True),
        ("2.1", "", False, False),
        ("2", "node-2", True, False),
        ("1", "node-2", True, False),
        ("0", "", False, False),
    ]
    assert "in force, rollback to 1" in (await config("history")).stdout
    assert "rollback 2.1 on this" in (await config("rollback", "2", "--dry-run", "--force")).stdout
    refused = await config("rollback", "0", "--yes")
    assert "service r: removed" in refused.stdout
    assert "version 0 is not verified" in refused.stderr
    assert not (await config("rollback", "0", "--dry-run", "--force")).exit_code
    assert "it has 0, 1, 2, 2.1, 3" in (await config("diff", "9")).stderr


@pytest.mark.release
async def test_a_push_and_the_nodes_that_join_afterwards(monkeypatch):
    async with tls_cluster() as cluster:
        first, second, without_key = cluster.members
        add_reactor(second)
        before = [member.contents() for member in cluster.members]
        push = partial(nefia, second.setup.config, "config", "push")
        with monkeypatch.context() as patch:
            patch.setattr(os, "geteuid", lambda: 1000)
            assert "only root may push" in (await push("--yes")).stderr
        refused = await nefia(without_key.setup.config, "config", "push", "--yes")
        assert "has no operator key" in refused.stderr
        assert "Add --yes" in (await push()).stderr
        shown = await push("--dry-run")
        assert "node-1:\n  service r: added\n" in shown.stdout
        assert TOKEN not in shown.output
        assert [member.contents() for member in cluster.members] == before

        pushed = await push("--yes")
        assert "Version 1 is in force on node-1, node-2, node-3." in pushed.stdout
        await soon(lambda: [each.state for each in first.node.services.status()] == ["running"])
        assert without_key.node.status().config_version == ConfigVersions(cluster=1, node=1)

        assert "Nothing to push. Version 1 is in force" in (await push("--yes")).stdout
        again = await push("--yes", "-o", "json")
        assert json.loads(again.stdout)["unchanged"], again.stderr
        await roll_back(partial(nefia, second.setup.config, "config"), second)

        ours, trust = first.contents(), (OPERATOR_PIN, STATEMENTS)
        server = await joined(first, cluster.directory / "server")
        assert all(server[name] == ours[name] for name in (OPERATOR_KEY, *trust))
        [saved] = (first.directory / "state").glob("invitations*")
        assert ours[OPERATOR_KEY].split(b"\n")[1] not in saved.read_bytes()

        witness = await joined(first, cluster.directory / "witness", "--witness")
        assert all(witness[name] == ours[name] for name in trust)
        assert OPERATOR_KEY not in witness
        path = cluster.directory / "witness/nefia.yaml"
        config = load(path, state_dir=None, environ={}, is_root=True)
        assert PushStore(path).installed() == Version(), "it has none of the pushed files"
        assert (config.cluster.may_lead, config.services) == (False, ())

        os.chown(first.directory / OPERATOR_KEY, 1000, 0)
        assert OPERATOR_KEY not in await joined(first, cluster.directory / "without")


@pytest.mark.parametrize("is_pinned", [True, False])
def test_the_inviting_user_cannot_choose_the_operator_key(is_pinned):
    sealed, passphrase = seal_key(ed25519.Ed25519PrivateKey.generate())
    trust = {OPERATOR_PIN: new_files()[OPERATOR_PIN].decode()} if is_pinned else {}
    with pytest.raises(Permission, match="does not trust"):
        _operator_files(trust, sealed, Token(b"", b"", passphrase))


async def test_a_push_needs_tls(tmp_path):
    address = "127.0.0.1:7"
    own = {"enabled": True, "node_id": "a", "bind_addr": address, "advertise_addr": address}
    (tmp_path / "nefia.yaml").write_text(json.dumps({"cluster": own}))
    assert "a push needs TLS" in (await nefia(tmp_path / "nefia.yaml", "config", "push")).stderr


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("action", "told"),
    [
        ("config_check", "Nothing was changed"),
        ("config_push", "tries to finish the push"),
        ("other", "app: exit code 1"),
    ],
)
def test_a_lost_answer_or_a_failing_service_is_reported(tmp_path_factory, action, told):
    member = Cluster(tmp_path_factory.mktemp("p"), None, new_ca(), timedelta(), 0).members[0]
    (state_dir := member.directory / "state").mkdir(mode=0o700)
    answers = {"status": {"cluster_id": "c"}, action: OutcomeUnknown("the daemon broke off")}
    checked = {"version": 1, "changes": {}, "unreachable": []}
    failed = {"version": 1, "state": "failed", "services": ["app"], "error": "app: exit code 1"}
    usual = {"config_check": checked, "config_trials": {"trials": [failed]}}
    usual["config_push"] = {"version": 1, "installed": ["node-1"], "behind": {}}
    usual["config_push"]["services"] = ["app"]
    with FakeDaemon(state_dir, **usual | answers):
        assert told in run("--config", member.setup.config, "config", "push", "--yes").stderr


def test_a_push_is_checked_against_the_timeouts_in_force(tmp_path):
    """Otherwise it would commit, every node would refuse to load it, and none could serve."""
    address = {"name": "ip", "kind": "address", "address": "192.0.2.10/24", "interface": "lo"}
    command = {"name": "app", "kind": "command", "run": ["/bin/sleep", "9"]}
    short = {"leader_lease": "200ms", "heartbeat_timeout": "250ms", "election_timeout": "250ms"}

    def loaded(raft, *services):
        path = tmp_path / "nefia.yaml"
        cluster = {"enabled": False, "raft": raft}
        path.write_text(json.dumps({"cluster": cluster, "services": services}))
        return load(path, state_dir="/var/lib/nefia", environ={}, is_root=False)

    pushed = loaded({}, address, command)
    assert new_obstacles(loaded({}, address), pushed, []) == []
    [obstacle] = new_obstacles(loaded(short, address), pushed, [])
    assert "the leader_lease in force leaves 50ms" in obstacle
