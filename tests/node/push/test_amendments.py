"""An amendment replaces one file of the version in force, and leaves all other edits alone."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from nefia.config.alert_channels import FILE_NAME, MODE, Channels
from nefia.config.push.amendments import amended
from nefia.config.schema.services import WireguardConfig
from nefia.daemon.reload import reload_readers
from nefia.tls.keystore import write_file
from tests.config.pushed_files import open_directory  # noqa: F401
from tests.node.push.machines import machines, three  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
async def site(three):  # noqa: F811
    """Version 1 is in force."""
    await three.push_script("n1", "pushed")
    return three


async def name_cluster(site, node, name, *, version):
    path = site.directory(node) / FILE_NAME
    write_file(path, Channels(cluster=name).encode(), MODE)
    return await site.amend(node, path, version)


def channels_of(site, node):
    return (site.directory(node) / FILE_NAME).read_text()


@pytest.mark.release
async def test_other_edits_are_neither_pushed_nor_overwritten_nor_reloaded(site):
    for node in site.up:
        site.edit(node, f"edited on {node}")
    loaded = {node: each.config for node, each in site.daemons.items()}

    await name_cluster(site, "n2", "office", version=2)

    assert site.versions() == [2, 2, 2]
    for node, daemon in site.daemons.items():
        assert "office" in channels_of(site, node)
        assert site.script(node) == f"edited on {node}"
        assert daemon.config is loaded[node]
        assert daemon.reread_paths == [site.directory(node) / FILE_NAME]
        assert "1.1" not in site.history(node).by_name()


@pytest.mark.release
async def test_a_server_that_has_missed_two_amendments_keeps_what_was_removed_on_all(site):
    for node in site.up:
        site.edit(node, "without the token")
    site.crash("n3")
    await name_cluster(site, "n1", "office", version=2)
    write_file(site.directory("n1") / "other", b"the second file", 0o600)
    await site.amend("n1", site.directory("n1") / "other", version=3)

    await site.start("n3")
    await site.until(lambda: site.versions() == [3, 3, 3])

    assert site.script("n3") == "without the token"
    assert "office" in channels_of(site, "n3")
    assert (site.directory("n3") / "other").read_text() == "the second file"


@pytest.mark.release
async def test_a_server_that_has_missed_a_push_installs_all_of_it(site):
    site.crash("n3")
    await site.push_script("n1", "pushed later")
    await name_cluster(site, "n1", "office", version=3)

    await site.start("n3")
    await site.until(lambda: site.versions() == [3, 3, 3])

    assert site.script("n3") == "pushed later"
    assert "office" in channels_of(site, "n3")


@pytest.mark.release
async def test_a_later_amendment_leaves_an_edit_of_the_earlier_file_alone(site):
    await name_cluster(site, "n1", "office", version=2)
    write_file(site.directory("n2") / FILE_NAME, Channels(cluster="edited").encode(), MODE)
    write_file(site.directory("n1") / "other", b"the second file", 0o600)
    await site.amend("n1", site.directory("n1") / "other", version=3)
    assert "edited" in channels_of(site, "n2")


@pytest.mark.release
async def test_an_overwritten_edit_of_the_file_itself_is_shown_and_kept(site):
    write_file(site.directory("n2") / FILE_NAME, Channels(cluster="edited").encode(), MODE)
    checked = await name_cluster(site, "n1", "office", version=2)
    assert FILE_NAME in checked.changes["n2"][0]
    history = site.history("n2")
    assert any(b"edited" in it.content for it in history.bundle(history.find("1.1")).files.values())


@pytest.mark.release
@pytest.mark.parametrize("is_edited", [False, True])
async def test_a_push_after_it_is_needless_unless_an_edit_awaits_its_reload(site, is_edited):
    if is_edited:  # The disk has the version again, but the services have loaded the edit.
        site.edit("n1", "reloaded")
        await site.daemons["n1"].receiver.note_reload()
        site.edit("n1", "pushed")
    await name_cluster(site, "n1", "office", version=2)
    assert (await site.check("n1")).unchanged is not is_edited


@pytest.mark.release
async def test_a_rollback_to_it_installs_all_of_it(site):
    await name_cluster(site, "n1", "office", version=2)
    site.edit("n2", "edited")
    await site.push("n1", rollback_of="2", force=True)
    assert site.script("n2") == "pushed"


async def test_only_a_signed_version_is_amended(three):  # noqa: F811
    path = three.directory("n1") / FILE_NAME
    assert amended(three.daemons["n1"].config, three.history("n1"), path) is None


async def test_only_a_running_service_that_names_the_file_is_reloaded():
    states = {"wg0": "running", "wg1": "running", "wg2": "stopped"}
    tunnels = [WireguardConfig(name=it, config=Path(f"/etc/wireguard/{it}.conf")) for it in states]
    status = [SimpleNamespace(name=name, state=state) for name, state in states.items()]
    services = Mock(status=lambda: status, reload=AsyncMock())
    await reload_readers(services, tunnels, [tunnels[0].config, tunnels[2].config])
    services.reload.assert_awaited_once_with("wg0")
