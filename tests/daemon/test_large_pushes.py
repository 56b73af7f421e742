"""Pushes with `--file`, and the transfer of their bodies between simulated daemons."""

import json
import os
from random import Random

import pytest
import trio

from nefia.config.files.contents import PIECE_BYTES
from nefia.config.push.bundle import Bundle, pack
from nefia.provisioning.push.bundles import FETCH_SECONDS, Bundles
from nefia.provisioning.push.receiver import Receiver
from tests.config.pushed_files import small_limits as small_limits
from tests.daemon.deploying import deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.simulation.blocking import wait

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
]
STAGED = ("push", "--yes", "--file", "/listed=/source")
STAGING = "nefia.cli.config.staged_bundle"


def packed(config, sources, *, force):
    """A simulated command can start no helper, so the sources are the live files."""
    return Bundle.decode(pack(config, b""))


async def test_a_push_does_not_undo_one_that_arrives_while_it_packs(monkeypatch):
    async with deployments() as site:
        first, second, _ = site.members

        def overtaken(*arguments, **options):
            bundle = packed(*arguments, **options)
            wait(has_arrived.wait, seconds=None)
            return bundle

        async def overtake():
            await trio.sleep(1)
            assert (await site.deploy(first, "good 2", name="dns")).exit_code == 0
            has_arrived.set()

        has_arrived = trio.Event()
        monkeypatch.setattr(STAGING, overtaken)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(overtake)
            refused = await site.config(second, *STAGED)
        assert "conflict" in refused.stderr
        assert site.serving()["dns"] == "good 2"


async def test_a_push_waits_until_its_server_has_caught_up(monkeypatch):
    async with deployments() as site:
        first, slow, _ = site.members
        install = Receiver._install
        delay = trio.CancelScope()

        async def slowly(receiver, *arguments):
            if receiver._node() is slow.node and not delay.cancel_called:
                with delay:
                    await trio.sleep_forever()
            await install(receiver, *arguments)

        monkeypatch.setattr(Receiver, "_install", slowly)
        monkeypatch.setattr(STAGING, packed)
        assert (await site.deploy(first, "good 2")).exit_code == 0
        assert slow.node.status().config_version.node == 1
        delay.deadline = trio.current_time() + 20
        pushed = await site.config(slow, *STAGED)
        assert pushed.exit_code == 0, pushed.output
        assert site.serving()["web"] == "good 2"


async def test_a_server_whose_fetch_times_out_does_not_refuse_the_push(monkeypatch):
    send = Bundles.send
    async with deployments() as site:
        first, _, slow = site.members

        async def stall(bundles, peer, *arguments):
            if peer == slow.id:
                await trio.sleep(2 * FETCH_SECONDS)
            return await send(bundles, peer, *arguments)

        monkeypatch.setattr(Bundles, "send", stall)
        checked = await site.deploy(first, "good 2", "--dry-run", "-o", "json")
        assert checked.exit_code == 0, checked.output
        assert json.loads(checked.stdout)["unreachable"] == [slow.id]


@pytest.mark.usefixtures("small_limits")
async def test_a_server_fetches_only_the_pieces_that_it_lacks(monkeypatch):
    random = Random(0)
    fetched = []
    send_body = Bundles.send_body
    monkeypatch.setattr(Bundles, "send_body", lambda *it: fetched.append(it[1]) or send_body(*it))
    async with deployments() as site:
        first, second, third = site.members
        app = first.directory / "app"
        app.mkdir()

        async def push_with(*names):
            for name in names:
                (app / name).write_bytes(random.randbytes(random.randrange(PIECE_BYTES // 2)))
            fetched.clear()
            pushed = await site.deploy(first, "good 1", files=[str(app)])
            assert pushed.exit_code == 0, pushed.output
            for each in (second, third):
                copy = {it.name: it.read_bytes() for it in (each.directory / "app").iterdir()}
                assert copy == {it.name: it.read_bytes() for it in app.iterdir()}

        names = [f"module-{number:02}" for number in range(20)]
        await push_with(*names)
        assert fetched.count(second.id) > 3

        for body in (third.directory / ".push").glob("*.body"):
            body.write_bytes(bytes(body.stat().st_size))
        (app / names.pop(random.randrange(20))).rename(app / "renamed")
        await push_with(random.choice(names))
        assert fetched.count(second.id) == 1
        assert fetched.count(third.id) > 3
