"""The pages that warn people and administrators before a recheck ends access."""

from tests.hub.actions.staff import ON, STAFF, kept_out, staffed
from tests.portal.web import office, unformed, web  # noqa: F401


async def test_an_administrator_is_warned_and_confirms_held_losses(web):  # noqa: F811
    directory = await staffed(web.office)
    browser = await web.admin()
    assert "about to lose" not in (await browser.open("/")).text
    directory.claims |= {"anna": ("<b>/staff",), "bob": ()}
    await directory.round()
    page = await browser.follow(await browser.open("/"), "See who, and why")
    assert "The provider sends: <b>/staff." in page.text
    directory.claims["carl"] = ()
    await directory.round()
    page = await browser.press(page, "Apply 2 held changes")
    assert "nothing was confirmed" in page.text
    page = await browser.press(page, "Apply 3 held changes")
    assert "Nobody is about to lose" in page.text
    assert await kept_out(web.office) == {*STAFF}


async def test_somebody_who_cannot_be_checked_is_told_when_to_sign_in(web):  # noqa: F811
    web.office.configure(**ON)
    browser = await web.staff("anna")
    page = await browser.open("/")
    assert "your devices stop working at" in page.text
    assert "about to lose" not in page.text
    assert (await browser.open("/rechecks")).status == 403
