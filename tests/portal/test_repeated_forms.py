"""Every form is sent twice: at once, after a failover, and beside other tabs.

It has one effect, and a true answer. The forms come from the portal's list of routes, so a new one
fails here until it has a scene.
"""

import re
from urllib.parse import urlsplit

import pytest
import trio

from nefia.portal.app import ROUTES
from nefia.tls.tunnel_keys import public_key_of
from tests.portal.forms import NEW_KEY, NO_FORMS, REFUSAL, SCENES, history
from tests.portal.payroll_office import *  # noqa: F403
from tests.portal.payroll_office import fail_over, links_in, preview_of_list

pytestmark = pytest.mark.slow


def test_every_route_that_takes_a_form_has_a_scene():
    taking_forms = {path for path, _, methods in ROUTES if "POST" in methods}
    assert {path for path, _ in SCENES.values()} == taking_forms - NO_FORMS.keys()


async def twice_at_once(web, browser, send):
    answers = []

    async def send_one():
        answers.append(await send())

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_one)
        nursery.start_soon(send_one)
    return answers


async def again_after_a_failover(web, browser, send):
    first = await send()
    await fail_over(web)
    await trio.sleep(2)
    return [first, await send()]


async def beside_other_tabs(web, browser, send):
    """They get new seeds: before the form is sent, and before its lost answer is asked for."""
    other_link = f"/login/{(await web.office.link('other')).secret}"

    async def open_tabs():
        for url in (other_link, "/add", "/mine/add", "/invitations/outdated"):
            await browser.open(url)
        if (await browser.open("/invitations/many")).status == 200:
            await preview_of_list(browser, "Somebody Else")

    await open_tabs()
    first = await send()
    await open_tabs()
    return [first, await send()]


@pytest.mark.landing(first=6)
@pytest.mark.parametrize("repeat", [twice_at_once, again_after_a_failover, beside_other_tabs])
@pytest.mark.parametrize("name", SCENES)
async def test_a_repeated_form_has_one_effect_and_a_true_answer(web, admin, name, repeat):
    path, make = SCENES[name]
    form = await make(web, admin)
    [button] = form.page.named("button", form.button)
    target = urlsplit(button.form.attrs.get("action") or form.page.url).path
    assert re.fullmatch(path.replace("{secret}", r"\w+"), target)
    before = await history(web)

    async def send():
        """The cookies are from before, since the first answer has not reached the browser."""
        browser = web.browser()
        browser.client.cookies.update((form.browser or admin).client.cookies)
        return await browser.press(form.page, form.button, **form.typed)

    first, second = await repeat(web, form.browser or admin, send)

    assert re.search(form.says, first.text), first.text
    assert re.search(form.says, second.text), second.text
    assert not [it.text for page in (first, second) for it in page.all(**REFUSAL) if it.text]
    assert links_in(first) == links_in(second)
    assert [it.text for it in first.all(id="link")] == [it.text for it in second.all(id="link")]
    gained = [it for it in (await history(web))[len(before) :] if "other" not in it.split()]
    if form.key_of:
        gained = [each for each in gained if NEW_KEY not in each]
        peers = (await web.office.tunnel("list"))["peers"]
        [key] = [each["public_key"] for each in peers if each["name"].startswith(form.key_of)]
        assert key == public_key_of(second.private_key)
    assert len(gained) == len(form.events), gained
    for expected, event in zip(form.events, gained, strict=True):
        assert expected in event, gained
