"""Drift is measured against the leader's version, and not against its disk."""

from random import Random

import pytest
import trio

from nefia.base.errors import CannotServe, Permission
from nefia.node.monitors.applied_files import FILE_NAME, read_applied, save_applied
from nefia.node.monitors.config_drift import MANIFEST, SALT_BYTES, DigestsWanted
from nefia.node.settings import FileDigest
from tests.node.moving import run_on
from tests.node.service_stubs import ServiceCluster
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

SCRIPT = "/srv/shop/run"
SERVERS = ("n1", "n2", "n3")


def files(content, *, is_pushed=True):
    digest = FileDigest(content)
    digest.is_code = True
    digest.is_pushed = is_pushed
    return {SCRIPT: digest}


async def edit(site, name, content, **traits):
    site.cluster.up[name].node.drift_monitor.update_files(files(content, **traits))
    await trio.sleep(0.3)


async def reload(site, name, content, **traits):
    site.cluster.up[name].node.drift_monitor.update(files(content, **traits))
    await trio.sleep(0.3)


async def blamed(site):
    members = (await site.cluster.ask(site.cluster.leader, "members"))["members"]
    return {each["id"] for each in members if each["config_drift"]}


@pytest.fixture
async def site(nodes, nursery):
    """n1 leads three servers with the same pushed script. n4 is a witness."""
    nodes.witnesses = {"n4"}
    made = ServiceCluster(nodes, nursery)
    await nodes.form(*SERVERS, "n4")
    await run_on(made, "n1")
    await trio.sleep(1)  # The reports to the newest member are retried.
    for name in SERVERS:
        nodes.up[name].node.drift_monitor._key = name.encode()
        await reload(made, name, "pushed")
    return made


async def move(site, to, **options):
    await site.cluster.ask(site.cluster.leader, "transfer_leader", to=to, **options)
    await run_on(site, to)
    await trio.sleep(0.3)


@pytest.mark.release
@pytest.mark.parametrize("is_pushed", [True, False])
async def test_a_standby_that_takes_over_with_an_edit_is_the_one_blamed(site, is_pushed):
    await edit(site, "n2", "left by a refused push", is_pushed=is_pushed)
    await move(site, "n2", force=True)
    await edit(site, "n2", "left by a refused push", is_pushed=is_pushed)

    assert await blamed(site) == {"n2"}
    warnings = {name: it.node.drift_monitor.warning for name, it in site.cluster.up.items()}
    assert warnings.pop("n2").keys == {"n2": SCRIPT}
    assert not any(warnings.values())
    await move(site, "n1")  # The way back to the pushed script needs no force.
    assert await blamed(site) == {"n2"}


@pytest.mark.release
async def test_the_leaders_own_drift_lowers_no_rank_and_moves_nothing(site):
    await edit(site, "n1", "edited")
    await trio.sleep(10)
    assert await blamed(site) == {"n1"}
    assert [each.node_id for each in site.cluster.leaderships] == ["n1"]
    for process in site.cluster.up.values():
        assert not any(each.drift for each in process.raft.eligibility.values())
    assert site.cluster.up["n1"].node.drift_monitor.unpushed_edits() == [SCRIPT]
    assert site.cluster.up["n2"].node.drift_monitor.unpushed_edits() == []


@pytest.mark.release
async def test_a_reload_makes_the_version_and_a_later_edit_clears_no_standby(site):
    await reload(site, "n1", "without the token")
    await edit(site, "n3", "without the token")
    assert await blamed(site) == {"n2"}
    await edit(site, "n1", "edited again")
    assert await blamed(site) == {"n1", "n2"}


@pytest.mark.release
async def test_a_standby_with_the_leaders_version_takes_it_as_its_own(site):
    await edit(site, "n3", "without the token")
    await reload(site, "n1", "without the token")
    await move(site, "n3")
    assert await blamed(site) == {"n2"}


@pytest.mark.release
async def test_the_same_edit_on_all_servers_needs_no_reload(site):
    await edit(site, "n1", "renewed")
    await edit(site, "n2", "renewed")
    assert await blamed(site) == {"n1", "n2"}
    await edit(site, "n3", "renewed")
    assert await blamed(site) == set()
    await edit(site, "n3", "pushed")
    assert await blamed(site) == {"n3"}


@pytest.mark.release
async def test_the_leaders_edit_of_what_no_push_copies_counts_as_applied(site):
    await edit(site, "n1", "edited", is_pushed=False)
    assert await blamed(site) == {"n2", "n3"}
    with pytest.raises(CannotServe, match=SCRIPT):
        await move(site, "n2")


@pytest.mark.release
async def test_a_witness_gets_no_digest_of_a_version(site):
    await edit(site, "n1", "edited")
    witness = site.cluster.up["n4"].node
    with pytest.raises(Permission):
        await witness.calls.ask("n1", MANIFEST, DigestsWanted(b"s" * SALT_BYTES), 1.0)
    assert SCRIPT not in (await site.cluster.ask("n1", "settings"))["settings"]

    await edit(site, "n2", "edited")
    stamps = {witness.member_health.report_of(name).settings for name in ("n1", "n2")}
    assert len(stamps) == 2, "equal files and versions give no equal digest"


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(6), landing=1))
async def test_without_a_reload_exactly_the_servers_with_edits_are_blamed(site, seed):
    random = Random(seed)
    version = "pushed"
    disks = dict.fromkeys(SERVERS, version)
    for _ in range(15):
        name = random.choice(SERVERS)
        if random.random() < 0.3:
            await move(site, name, force=True)
        else:
            disks[name] = random.choice(["pushed", "edited"])
            await edit(site, name, disks[name])
        if len({*disks.values()}) == 1:
            version = disks[name]
        assert await blamed(site) == {each for each in SERVERS if disks[each] != version}


def test_the_saved_version_is_private_and_a_damaged_one_counts_as_none(tmp_path):
    save_applied(tmp_path, files("pushed"))
    assert read_applied(tmp_path) == {SCRIPT: "pushed"}
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600
    (tmp_path / FILE_NAME).write_text("[1]")
    assert read_applied(tmp_path) == {}
