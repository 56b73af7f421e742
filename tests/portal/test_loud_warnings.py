"""The portal says when redundancy is lost, and when the rules drop a file's name server."""

import pytest
import trio

from nefia.api.remarks.tunnels import PeersNotSet
from tests.hub.actions.office import new_key
from tests.portal.web import *  # noqa: F403


async def test_a_dead_machine_is_named(unformed):
    await unformed.cluster.form("n1", "n2", "n3")
    web = Web(unformed)  # noqa: F405
    browser = await web.admin()
    assert "is unreachable" not in (await browser.open("/")).text
    dead = web.office.cluster.follower()
    web.office.cluster.crash(dead)
    await trio.sleep(5)
    text = (await browser.open("/")).text
    assert f"{dead} is unreachable. If another machine fails, the VPN stops." in text


async def test_a_warning_is_shown_without_what_a_program_has_printed(web):
    cluster = web.office.cluster
    warning = PeersNotSet("wg0", "wg: hunter2")
    cluster.up[cluster.leader].node.conditions.add_source(lambda: [warning])
    text = (await (await web.admin()).open("/")).text
    assert "wg0: its peers cannot be set" in text
    assert "shown only" not in text
    assert "hunter2" not in text


@pytest.mark.release
async def test_a_dropped_name_server_is_named_with_its_rule(web):
    office = web.office
    browser = await web.admin()
    await office.tunnel("defaults", client={"dns": ["10.1.0.53"]})
    await office.tunnel("access_allow", group="guests", to=["10.1.0.20"], default="none")
    advice = "access allow --port 53/udp --port 53/tcp --service wg0 guests 10.1.0.53"

    invited = await office.tunnel("invite", name="gina", owner="gina", group="guests")
    assert invited["warnings"][-1].endswith(advice)
    await office.tunnel("add", name="eve", public_key=new_key(), group="guests")
    assert advice in (await browser.open("/device?name=eve")).text
    form = await browser.open("/add")
    assert advice in (await browser.press(form, "Add device", name="tom", group="guests")).text

    await office.tunnel("access_allow", group="guests", to=["10.1.0.53"], ports=["53/udp"])
    assert "name server" not in (await browser.open("/device?name=eve")).text
