"""Pushes with `--file`, and the transfer of their bodies between simulated daemons."""

import json
import os
from collections import Counter
from hashlib import sha256
from random import Random

import pytest
import trio

from nefia.base.errors import EXIT_CODES
from nefia.config.files.contents import PIECE_BYTES
from nefia.config.push.bundle import Bundle, pack
from nefia.provisioning.push.bundles import FETCH_SECONDS, Bundles
from nefia.provisioning.push.messages import CALLS, MAX_STRETCHES, FetchStretches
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
async def test_a_server_fetches_only_the_contents_that_it_lacks(monkeypatch):
    """The third server asks as it would ask a member of 0.11.0."""
    random = Random(0)
    fetched = Counter()
    send_body = Bundles.send_body

    async def counted(bundles, peer, *arguments):
        answer = await send_body(bundles, peer, *arguments)
        fetched[peer] += len(answer.data)
        return answer

    monkeypatch.setattr(Bundles, "send_body", counted)
    async with deployments() as site:
        first, second, third = site.members
        knows = third.node.calls.knows
        newer = CALLS[FetchStretches]
        monkeypatch.setattr(third.node.calls, "knows", lambda *it: newer not in it and knows(*it))
        app = first.directory / "app"
        app.mkdir()

        async def push(exit_code=0):
            fetched.clear()
            pushed = await site.deploy(first, "good 1", files=[str(app)])
            assert pushed.exit_code == exit_code, pushed.output
            for each in (second, third) if exit_code == 0 else ():
                copy = {it.name: it.read_bytes() for it in (each.directory / "app").iterdir()}
                assert copy == {it.name: it.read_bytes() for it in app.iterdir()}

        def write(names, size):
            for name in names:
                (app / name).write_bytes(random.randbytes(size))

        small = [f"module-{number:03}" for number in range(2 * MAX_STRETCHES + 10)]
        write(small, 100)
        write(["large", "video"], 2 * PIECE_BYTES + 1)
        write(["empty"], 0)
        await push()
        assert fetched[second.id] == sum(each.stat().st_size for each in app.iterdir())

        (app / "large").rename(app / "renamed")
        write(small[::2], 10)
        await push()
        assert fetched[second.id] == 10 * len(small[::2])
        assert fetched[third.id] <= 2 * PIECE_BYTES

        # The sender's disk has corrupted a content that another server has lost.
        name = sha256((app / small[1]).read_bytes()).hexdigest()
        (first.directory / ".push/contents" / name).write_bytes(bytes(100))
        (second.directory / ".push/contents" / name).unlink()
        write(small[:1], 20)
        await push(exit_code=EXIT_CODES["invalid_configuration"])
        await push()
