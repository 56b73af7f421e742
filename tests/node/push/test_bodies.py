"""The body of a large bundle reaches each server once."""

import pytest
import trio

from nefia.base.errors import Permission
from nefia.services.checks.eligibility import LEADER_GRACE_SECONDS
from tests.config.pushed_files import open_directory as open_directory
from tests.config.pushed_files import small_limits as small_limits
from tests.node.push.machines import machines as machines
from tests.node.push.machines import three as three

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("small_limits")]


def deploy(machines, text):
    app = machines.directory("n1") / "app"
    app.mkdir(exist_ok=True)
    (app / "main.js").write_text(text * 200)
    machines.edit("n1", "first")
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        file.write(f"  - {{name: app, kind: hook, on_promote: ['true'], files: [{app}]}}\n")


def code_on(machines, name):
    return (machines.directory(name) / "app/main.js").read_text()[0]


@pytest.mark.release
async def test_a_server_that_was_down_gets_the_bodies_and_can_roll_back(three):
    three.crash("n3")
    await three.until(lambda: not three.up["n1"].node.certificate_of("n3"))
    for text in "ab":
        deploy(three, text)
        await three.push("n1")
        assert code_on(three, "n2") == text
    await three.start("n3")
    await three.until(lambda: "1" in three.history("n3").by_name())
    assert code_on(three, "n3") == "b"

    await three.push("n3", rollback_of="1")
    assert [code_on(three, name) for name in ("n1", "n2", "n3")] == ["a"] * 3
    assert len([*three.directory("n3").glob(".push/contents/*")]) == 2


@pytest.mark.release
async def test_a_corrupt_body_is_fetched_again(three):
    deploy(three, "a")
    await three.check("n1")
    [stored] = three.directory("n2").glob(".push/contents/*")
    stored.write_text("b" * 200)
    await three.push("n1")
    assert code_on(three, "n2") == "a"


@pytest.mark.release
async def test_a_leader_stays_while_it_verifies_a_body(three):
    leader = three.up["n1"].node.leader_id
    bundles = three.daemons[leader].receiver.bundles
    whole = bundles.whole

    async def slowly(version):
        await trio.sleep(LEADER_GRACE_SECONDS + 5)
        return await whole(version)

    bundles.whole = slowly
    deploy(three, "a")
    await three.push("n1")
    assert three.up["n1"].node.leader_id == leader


@pytest.mark.release
async def test_a_witness_gets_no_body(machines):
    machines.witnesses = {"n3"}
    await machines.form("n1", "n2", "n3")
    await machines.until(lambda: machines.starts)
    deploy(machines, "a")
    await machines.push("n1")
    [stored] = machines.directory("n1").glob(".push/*.index")
    bundles = machines.daemons["n1"].receiver.bundles
    assert (
        await bundles.send_body("n2", bytes.fromhex(stored.stem), [(0, 200)])
    ).data == b"a" * 200
    with pytest.raises(Permission):
        await bundles.send_body("n3", bytes.fromhex(stored.stem), [(0, 200)])
