"""Whoever gives a removed peer's address to another hears what comes with it."""

import pytest

from tests.hub.actions.office import new_key

pytestmark = pytest.mark.slow


async def test_the_answer_names_the_former_holder_once(office):
    camera = await office.tunnel("add", name="camera", public_key=new_key())
    await office.tunnel("remove", name="camera")
    asked = {
        "name": "laptop",
        "public_key": new_key(),
        "allowed_ips": camera["peer"]["allowed_ips"],
    }
    assert (await office.tunnel("add", **asked))["inherited_from"] == ["camera"]
    assert "inherited_from" not in await office.tunnel("add", **asked, group="office")
    fresh = {"name": "phone", "public_key": new_key(), "allowed_ips": ["10.77.0.99/32"]}
    assert "inherited_from" not in await office.tunnel("add", **fresh)
