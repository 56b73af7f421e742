"""The kept versions, rollbacks, and the pushes that make no version or are refused."""

import json
import shutil
import stat
from pathlib import Path

import pytest
import trio
from attrs import evolve

from nefia.api.history import ConfigPushed
from nefia.base.errors import (
    Conflict,
    DataDamaged,
    InvalidConfiguration,
    NoQuorum,
    Permission,
)
from nefia.config.alert_channels import FILE_NAME, Channels, read_channels
from nefia.config.push.bundle import Origin, digest_of
from nefia.config.push.store import DESCRIPTION, Version
from nefia.config.service_files import MAX_SCRIPT_BYTES
from nefia.provisioning.push import messages
from nefia.provisioning.push.sender import needed_holders
from nefia.state.cluster.events import what_happened
from nefia.tls import operator_key
from nefia.tls.keystore import write_files
from tests.config.pushed_files import (
    open_directory,
)
from tests.config.pushed_files import open_directory as open_directory
from tests.node.push.machines import (
    machines,  # noqa: F401
    three,  # noqa: F401
)

pytestmark = pytest.mark.release

# ruff: noqa: F811 - the fixtures are imported


def scripts(cluster, name):
    """Return the script of each version that the node has kept."""
    history = cluster.history(name)
    return {
        version: file.content.decode()
        for version, kept in history.by_name().items()
        for path, file in history.bundle(kept).files.items()
        if path.endswith("job.sh")
    }


def append(cluster, name, text):
    with (cluster.directory(name) / "nefia.yaml").open("a") as file:
        file.write(text)


async def switch_off(cluster, name):
    cluster.crash(name)
    await trio.sleep(1)


async def test_every_server_keeps_ten_versions_and_the_state_before_them(three):
    for number in range(1, 11):
        await three.push_script(f"n{1 + number % 2}", f"v{number}")
    for name in three.up:
        assert scripts(three, name) == {"0": "first"} | {str(n): f"v{n}" for n in range(1, 11)}
    await three.push_script("n1", "v11")
    for name in three.up:
        assert [*scripts(three, name)] == [str(n) for n in range(2, 12)]
        store = three.directory(name) / ".push"
        assert len([*store.glob("*.bundle")]) == 10
        assert {stat.S_IMODE(it.stat().st_mode) for it in [store, *store.iterdir()]} == {
            0o700,
            0o600,
        }


async def test_the_only_server_keeps_the_files_with_which_it_started(machines):
    await machines.form("n1")
    await machines.until(lambda: machines.starts)
    await machines.push_script("n1", "second")
    assert scripts(machines, "n1") == {"0": "first", "1": "second"}


async def test_the_sender_keeps_what_it_ran_before_the_edit_that_it_pushes(machines):
    await machines.form("n1")
    await machines.until(lambda: machines.starts)
    for good, bad in (("good", "bad"), ("better", "worse")):
        for script in (good, bad):
            machines.edit("n1", script)
            await machines.daemons["n1"].receiver.note_reload()
        await machines.push("n1")
    assert scripts(machines, "n1") == {"0": "good", "1": "bad", "1.1": "better", "2": "worse"}


async def test_a_damaged_or_false_copy_does_not_spoil_the_fetched_history(three):
    for script in ("second", "third", "fourth"):
        await three.push_script("n1", script)
    first, second = (three.history("n1").find(name) for name in "12")
    store = three.history("n1").store
    store.keep(first.version, b"damaged")
    false = three.history("n1").store.bundle(three.history("n1").find("0").version)
    store.forget(second.version)
    forged = evolve(second, digest=digest_of(false), at_s=second.at_s + 1)
    three.history("n1").add(forged, false)
    for kept in (first, second):
        three.history("n3").store.forget(kept.version)
    await switch_off(three, "n3")
    await three.restart("n3")
    whole = {"0": "first", "1": "second", "2": "third", "3": "fourth"}
    await three.until(lambda: scripts(three, "n3") == whole)


async def test_overwritten_edits_are_kept_and_can_be_pushed(three):
    await three.push_script("n1", "second")
    three.edit("n3", "local")
    await three.push_script("n1", "third")
    assert scripts(three, "n3")["1.1"] == "local"
    assert [*scripts(three, "n2")] == [*scripts(three, "n1")] == ["0", "1", "2"]
    assert three.history("n3").why_unverified(three.history("n3").find("1.1"))
    await three.push("n3", "1.1")
    assert {three.script(name) for name in three.up} == {"local"}


async def test_a_file_that_no_service_named_is_kept_when_it_is_overwritten(three):
    await three.push_script("n1", "second")
    for name in ("n1", "n2"):
        (three.directory(name) / "app.cfg").write_text(f"of {name}")
    path = three.directory("n1") / "app.cfg"
    append(three, "n1", f"  - {{name: app, kind: command, run: [cat, {path}]}}\n")
    await three.push("n1")
    kept = three.history("n2").bundle(three.history("n2").find("1.1"))
    assert kept.files[str(three.directory("n2") / "app.cfg")].content == b"of n2"


async def test_two_bad_pushes_are_rolled_back_with_one_node_off(three):
    await three.push_script("n1", "good")
    await three.push_script("n1", "bad")
    await switch_off(three, "n3")
    await three.push_script("n1", "worse")
    assert "  + good" in (await three.check("n2", "1")).changes["n2"]
    pushed = await three.push("n2", "1")
    assert (pushed.version, pushed.installed) == (4, ["n1", "n2"])
    await three.restart("n3")
    await three.until(lambda: len(scripts(three, "n3")) == 5)
    assert {three.script(name) for name in three.up} == {"good"}
    history = three.history("n3")
    assert history.bundle(history.find("4")).origin == Origin("alice", "n2", "1")
    assert [history.why_unverified(history.find(name)) for name in "1234"] == [""] * 4
    events = [(what_happened(it), it.asked_by) for it in three.up["n3"].machine.history_after(0)]
    assert (ConfigPushed(4), "alice on n2") in events


async def test_a_node_that_was_given_the_files_fetches_the_history_and_writes_nothing(three):
    await three.push_script("n1", "second")
    store = three.history("n3").store
    installed = store.installed()
    three.crash("n3")
    shutil.rmtree(three.directory("n3") / ".push")
    three.edit("n3", "what the members run")
    store.install(installed, {})
    await three.restart("n3")
    await three.until(lambda: scripts(three, "n3") == {"0": "first", "1": "second"})
    assert three.script("n3") == "what the members run"


async def test_a_witness_learns_nothing_of_the_kept_versions(machines):
    machines.witnesses.add("n3")
    await machines.form("n1", "n2", "n3")
    await machines.until(lambda: machines.starts)
    await machines.push_script("n1", "second")
    with pytest.raises(Permission, match="a witness gets no files"):
        await machines.up["n3"].node.calls.ask("n1", messages.LIST_KEPT, messages.ListKept(), 1)
    assert not (machines.directory("n3") / ".push").exists()
    assert (await machines.check("n1")).unchanged


async def test_only_the_signature_vouches_for_a_kept_version(three):
    await three.push_script("n1", "second")
    await three.push_script("n1", "third")
    history = three.history("n1")
    first, second = history.find("1"), history.find("2")
    for changed in (evolve(first, digest=second.digest), evolve(second, number=1)):
        assert "signature" in history.why_unverified(changed)
    history.store.keep(first.version, history.store.bundle(second.version))
    with pytest.raises(DataDamaged, match="version 1 is corrupt or was changed"):
        history.bundle(first)


async def test_a_replaced_key_ends_the_trust_but_not_the_rollback(three):
    await three.push_script("n1", "second")
    await three.push_script("n1", "third")
    keys = operator_key.new_files()
    for name in three.up:
        write_files(three.directory(name), keys, replace=True)
    assert not (await three.check("n1")).unchanged, "the version must be signed again"
    assert "signature" in three.history("n1").why_unverified(three.history("n1").find("1"))
    assert (await three.push("n1", "1")).installed == ["n1", "n2", "n3"]
    assert three.script("n3") == "second"


async def test_the_store_of_the_last_release_opens(three):
    await three.push_script("n1", "second")
    for name in ("n2", "n3"):
        three.crash(name)
        for path in (three.directory(name) / ".push").iterdir():
            if path.suffix == DESCRIPTION or path.name.startswith("0-"):
                path.unlink()
        await three.restart(name)
        await three.until(lambda name=name: "1" in scripts(three, name))
        assert not three.history(name).why_unverified(three.history(name).find("1"))
    assert three.versions() == [1, 1, 1]


async def test_a_version_of_an_earlier_cluster_is_not_taken_for_a_later_one(three):
    three.crash("n3")
    store = three.daemons["n3"].receiver.bundles.store
    store.install(Version(7, b"old"), {})  # It is from before a restore.
    await three.restart("n3")
    await three.until(three.is_calm)
    await three.until(lambda: three.up["n1"].node.member_health.is_examined("n3"))
    three.edit("n1", "second")
    statement = three.signed("n1", (await three.check("n1")).version)
    append(three, "n3", "priority: high\n")
    assert [*(await three.send("n1", statement)).behind] == ["n3"]


async def test_a_push_is_needless_only_if_nothing_differs(three):
    assert not (await three.check("n1")).unchanged, "there is no version yet"
    await three.push_script("n1", "second")
    assert (await three.check("n2")).unchanged
    assert (await three.check("n2", "1")).unchanged
    three.edit("n3", "local")
    assert not (await three.check("n2")).unchanged
    await three.daemons["n3"].receiver.note_reload()
    three.edit("n3", "second")
    assert not (await three.check("n2")).unchanged, "n3 still runs its edit"
    await switch_off(three, "n3")
    checked = await three.check("n2")
    assert (checked.unchanged, checked.unreachable) == (True, ["n3"])
    for name in three.up:
        three.edit(name, "by hand")
        await three.daemons[name].receiver.note_reload()
    assert not (await three.check("n2")).unchanged, "no version has these files"


async def test_a_node_that_lacks_the_newest_version_pushes_only_with_force(three):
    await three.push_script("n1", "second")
    three.edit("n1", "third")
    statement = three.signed("n1", (await three.check("n1")).version)
    script = three.directory("n3") / "job.sh"
    elsewhere = three.root / "job.sh"
    script.rename(elsewhere)
    script.symlink_to(elsewhere)
    assert [*(await three.send("n1", statement)).behind] == ["n3"]
    for attempt in (three.check("n3"), three.send("n3", three.signed("n3", 3))):
        with pytest.raises(Conflict, match=r"lacks version 2.*leads outside"):
            await attempt
    assert (await three.check("n3", force=True)).version == 3


async def test_a_rollback_on_a_node_that_is_behind_keeps_the_newest_channels(three):
    def set_channels(cluster):
        (file := three.directory("n1") / FILE_NAME).touch(0o600)
        file.write_bytes(Channels(cluster=cluster).encode())

    set_channels("old")
    await three.push_script("n1", "second")
    set_channels("new")
    three.edit("n1", "third")
    statement = three.signed("n1", (await three.check("n1")).version)
    script = three.directory("n3") / "job.sh"
    script.symlink_to(script.rename(three.root / "job.sh"))
    assert [*(await three.send("n1", statement)).behind] == ["n3"]
    await three.push("n3", rollback_of="1")
    for name in three.up:
        assert read_channels(three.directory(name) / FILE_NAME).cluster == "new"
        assert three.script(name) == "second"


async def test_a_change_that_python_takes_for_none_arrives(three):
    for payload in ("{a: 1}", "{a: true}"):
        three.edit("n1", "second")
        rule = f"{{name: a, do: [{{action: enqueue, queue: q, payload: {payload}}}]}}"
        append(three, "n1", f"  - {{name: r, kind: reactor, rules: [{rule}]}}\n")
        assert (await three.check("n1")).changes["n3"]
        await three.push("n1")
    sent, got = (repr(three.daemons[name].config.services[1]) for name in ("n1", "n3"))
    assert got == sent


@pytest.mark.parametrize("content", [b"#" * (MAX_SCRIPT_BYTES + 1), b"\x7fELF"], ids=len)
async def test_a_file_that_is_no_longer_copied_refuses_the_push(three, content):
    await three.push_script("n1", "second")
    (three.directory("n1") / "job.sh").write_bytes(content)
    with pytest.raises(Conflict, match=r"job\.sh is now larger than 1MiB or a compiled"):
        await three.check("n1")
    await three.check("n1", force=True)


def test_every_majority_has_a_holder():
    for voters in range(1, 10):
        for servers in range(1, voters + 1):
            needed = needed_holders(servers, voters)
            assert servers // 2 < needed <= servers
            assert needed == servers or voters - needed <= voters // 2


async def test_two_witnesses_and_one_server_cannot_be_a_majority_without_the_files(machines):
    machines.witnesses |= {"n4", "n5"}
    await machines.form("n1", "n2", "n3", "n4", "n5")
    await machines.until(lambda: machines.starts)
    await switch_off(machines, "n3")
    with pytest.raises(NoQuorum, match="needs 3 of the 3"):
        await machines.push_script("n1", "second")


async def test_a_push_after_a_half_renamed_installation_mixes_no_versions(three, monkeypatch):
    rename, script = Path.rename, three.directory("n3") / "job.sh"

    def refusing(path, target):
        if target == script:
            raise PermissionError(1, "Operation not permitted", str(target))
        return rename(path, target)

    await three.push_script("n1", "second")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", refusing)
        assert [*(await three.push_script("n1", "third")).behind] == ["n3"]
        with pytest.raises(Conflict, match="a mix of two"):
            await three.check("n3", force=True)
        three.edit("n1", "second")
        append(three, "n1", "  - {name: app, kind: command, run: [cat]}\n")
        await three.send("n1", three.signed("n1", 3))
    await three.until(lambda: three.versions() == [3, 3, 3])
    assert three.script("n3") == "second"


def serve_files(cluster, name, content):
    """Give the node a service with a directory of its own, in which `bad` is invalid."""
    cluster.edit(name, "second")
    site = cluster.directory(name) / "site"
    site.mkdir(exist_ok=True)
    (site / "index").write_text(content)
    validate = {"validate": ["false"]} if content == "bad" else {}
    web = {"name": "web", "kind": "command", "run": ["cat"], "files": [str(site)]}
    append(cluster, name, f"  - {json.dumps(web | validate)}\n")


async def test_files_are_pushed_kept_and_rolled_back(three):
    site = three.directory("n3") / "site"
    site.mkdir()
    (site / "stock").write_text("stock")
    serve_files(three, "n1", "one")
    changes = (await three.check("n1")).changes["n3"]
    assert {f"file {site}/index: added", "  + one", f"file {site}/stock: removed"} <= {*changes}
    assert [path.name for path in site.iterdir()] == ["stock"]
    await three.push("n1")
    assert (await three.check("n2")).unchanged
    serve_files(three, "n1", "bad")
    with pytest.raises(InvalidConfiguration, match="n1: validate of web"):
        await three.check("n1")
    serve_files(three, "n1", "two")
    await three.push("n1")
    assert (site / "index").read_text() == "two"
    await three.push("n2", "1")
    assert {path.name: path.read_text() for path in site.iterdir()} == {"index": "one"}
    assert [*scripts(three, "n3")] == ["0", "1", "2", "3"]
    await three.push("n3", "0")
    assert {path.name: path.read_text() for path in site.iterdir()} == {"stock": "stock"}


async def test_a_half_installed_directory_is_not_kept_as_an_edit(three):
    for name in three.up:
        serve_files(three, name, "one")
    (three.directory("n1") / "site/other").write_text("one")
    await three.push("n1")
    for name in ("index", "other"):
        (three.directory("n1") / "site" / name).write_text("two")
    (three.directory("n2") / "site/index").write_text("edited")
    (three.directory("n3") / "site/index").write_text("two")  # As after the first rename.
    with pytest.raises(Conflict, match=r"no push has copied:\n  n2: \S+/site/index$"):
        await three.push("n1")
    await three.push("n1", force=True)
    assert ["1.1" in three.history(name).by_name() for name in ("n2", "n3")] == [True, False]


async def test_a_rollback_names_the_kept_version_with_a_file_that_stays_deleted(three):
    await three.push_script("n1", "second")
    own = three.directory("n2") / "site/own"
    own.parent.mkdir()
    own.write_text("only here")
    serve_files(three, "n1", "one")
    await three.push("n1")
    changes = (await three.check("n1", "1")).changes
    assert [name for name in changes if "rollback 1.1 on this" in changes[name][-1]] == ["n2"]
    await three.push("n2", "1.1")
    assert own.read_text() == "only here"
