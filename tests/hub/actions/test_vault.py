"""Sealed secrets reach the next leader, and nobody who lacks the tunnel's key."""

import pytest
import trio

from nefia.admin.actions.context import Context
from nefia.base.errors import Conflict, InvalidArgument, TooLarge
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.state.commands import StoreSecret
from nefia.state.records import SealedSecret
from nefia.state.tunnels import secrets
from tests.hub.actions.office import leader_of, vault_of
from tests.hub.actions.restoring import restore, restore_alone
from tests.hub.actions.staff import STAFF, staffed
from tests.node.recovering import recover_alone

pytestmark = pytest.mark.slow


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("disaster", [None, recover_alone, restore_alone])
async def test_the_next_leader_reads_what_no_snapshot_reveals(three, disaster):
    await (await vault_of(three)).put("a", b"open sesame")
    await (disaster(three.cluster) if disaster else three.fail_over())
    assert (await vault_of(three)).get("a") == b"open sesame"
    assert "sesame" not in repr([*leader_of(three).machine.snapshot_records()])


async def test_a_secret_is_bound_to_the_key_and_its_name(office):
    vault = await vault_of(office)
    await vault.put("a", b"1")
    assert (await vault_of(office, "wg1")).get("a") is None
    sealed = office.tunnels.of(SealedSecret).records["a"].sealed
    await Context(leader_of(office)).commit(StoreSecret("b", sealed), "")
    assert vault.get("b") is None
    await vault.put("b", b"")
    assert vault.names("") == ["a"]
    office.files["wg0"] = parse_tunnel_file("[Interface]\nPostUp = wg set %i private-key k")
    with pytest.raises(Conflict, match="private key of wg0"):
        await vault_of(office)


async def test_a_fill_adds_only_what_is_missing(office):
    vault = await vault_of(office)
    for name in "ab":
        await vault.put(name, b"old")
    saved = [*leader_of(office).machine.snapshot_records()]
    for name, value in {"a": b"new", "b": b"", "c": bytes(64 << 10)}.items():
        await vault.put(name, value)
    await restore(office, saved, "fill")
    assert [*map(vault.get, "abc")] == [b"new", b"old", bytes(64 << 10)]


@pytest.mark.parametrize(("limit", "value"), [("MAX_SECRETS", 1), ("MAX_SECRETS_BYTES", 30)])
async def test_secrets_are_bounded(office, monkeypatch, limit, value):
    monkeypatch.setattr(secrets, limit, value)
    vault = await vault_of(office)
    await vault.put("a", b"1")
    await vault.put("a", b"12")
    with pytest.raises(TooLarge, match="at most"):
        await vault.put("b", b"1")
    with pytest.raises(InvalidArgument, match="size of a secret"):
        await vault.put("a", bytes(66 << 10))
    assert (vault.get("a"), vault.get("b")) == (b"12", None)


@pytest.mark.release
async def test_a_witness_reveals_no_refresh_token(unformed):
    """It replicates the sealed tokens, and gets none of the files that have their key."""
    office, cluster = unformed, unformed.cluster
    cluster.witnesses.add("n3")
    await cluster.form("n1", "n2", "n3")
    directory = await staffed(office)
    for fault in ("", "failed"):  # The tokens rotate, and then status names everybody.
        directory.fault = fault
        await directory.round()
    assert "failed" in await directory.warnings()
    await trio.sleep(1)
    snapshot = [record for _, record in cluster.up["n3"].machine.snapshot_records()]
    assert sum(isinstance(each, SealedSecret) for each in snapshot) >= len(STAFF)
    shown = await cluster.ask("n3", "status")
    assert "sesame" not in repr((snapshot, shown))
