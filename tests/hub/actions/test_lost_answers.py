"""After a lost answer, only the same browser gets another key, and only for a while."""

import pytest
import trio

from nefia.base.errors import InvalidArgument
from nefia.hub.actions import receipts
from tests.hub.actions.office import new_key, refused

BROWSER, OTHER_BROWSER = "a" * 32, "b" * 32
WAYS = ["use_invitation", "add_device", "add"]

pytestmark = [pytest.mark.parametrize("action", WAYS), pytest.mark.slow]


async def form_for(office, action):
    """Return the function that sends one form, each time with a new key."""
    if action == "use_invitation":
        visitor, params = await office.invite("phone", group="guests", expires="9h"), {}
    else:
        visitor = await (office.admin() if action == "add" else office.sign_in("bob"))
        params = {"name": "phone"}

    async def send(browser=BROWSER):
        return await visitor(action, public_key=new_key(), retry_secret=browser, **params)

    return send


async def assert_final(office, action, made, send, browser=BROWSER):
    with refused("used" if action == "use_invitation" else "name_taken"):
        await send(browser)
    assert (await office.peer(made["name"]))["public_key"] == made["public_key"]


async def test_the_next_leader_replaces_the_key_and_nothing_else(three, action):
    send = await form_for(three, action)
    lost = await send()
    before = await three.peer(lost["name"])
    await three.fail_over()
    made = await send()
    assert await three.peer(lost["name"]) == before | {"public_key": made["public_key"]}
    assert three.tunnels.table.records["wg0", lost["public_key"]].is_removed


async def test_not_for_another_browser(office, action):
    send = await form_for(office, action)
    made = await send()
    for browser in (OTHER_BROWSER, ""):
        await assert_final(office, action, made, send, browser)
    with pytest.raises(InvalidArgument, match="retry_secret"):
        await send("short")


async def test_not_after_a_handshake(office, action):
    send = await form_for(office, action)
    made = await send()
    office.connect(made["public_key"])
    await assert_final(office, action, made, send)


async def test_a_replacement_does_not_extend_the_time(office, action, monkeypatch):
    monkeypatch.setattr(receipts, "VALID_MS", 10_000)
    send = await form_for(office, action)
    await send()
    await trio.sleep(6)
    made = await send()
    await trio.sleep(6)
    await assert_final(office, action, made, send)


async def test_only_a_few_times(office, action):
    send = await form_for(office, action)
    for _ in range(1 + receipts.MAX_REPLACEMENTS):
        made = await send()
    await assert_final(office, action, made, send)


async def test_not_after_an_administrator_has_replaced_the_key(office, action):
    send = await form_for(office, action)
    rotated = await office.tunnel("rotate", name=(await send())["name"], public_key=new_key())
    await assert_final(office, action, rotated["peer"], send)


async def test_not_for_a_disabled_device(office, action):
    send = await form_for(office, action)
    await office.tunnel("disable", name=(await send())["name"])
    with refused({"use_invitation": "used", "add_device": "disabled", "add": "name_taken"}[action]):
        await send()
