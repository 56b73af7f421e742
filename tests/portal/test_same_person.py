"""Nobody gets a second identity, and a preview promises only what is then done."""

from random import Random

import pytest

from tests.hub.actions.office import refused
from tests.portal.payroll_office import links_in, names, person, preview_of_list
from tests.portal.visits import add, invite, use
from tests.portal.web import *  # noqa: F403

pytestmark = pytest.mark.slow

GOOGLE = (
    "First Name [Required],Last Name [Required],Email Address [Required]\n"
    "First,Example,first@example.com"
)
ENTRA = "userPrincipalName,displayName,mail\nFirst@Example.com,First Example,"
WITH_ADDRESS = [GOOGLE, "Name,Email\nFirst Example,First@Example.com", "first.example@example.com"]
WITHOUT_ADDRESS = ["Name,Surname\nFirst,Example", "Name\nExample, First", "first exámple"]
SPELLINGS = [
    "Ann Roe",
    "ann roe",
    '"Roe, Ann"',
    "Ann Roe,ann@example.com",
    "Ann Roe,ann@example.org",
    ",ANN@example.com",
    ",ann.roe@example.com",
    "Tom",
    "Tom,tom@example.com",
    "printer",
]


async def invite_list(admin, text, **ticked):
    """Return the links. A preview without any has no button."""
    preview = await preview_of_list(admin, text)
    if not preview.named("button", "Create links"):
        return []
    return links_in(await admin.press(preview, "Create links", **ticked))


async def add_person(admin, name):
    return await admin.press(await admin.open("/people/add"), "Add person", name=name)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("has_left", [False, True])
@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        *zip(WITH_ADDRESS, WITHOUT_ADDRESS, strict=True),
        *zip(WITHOUT_ADDRESS, WITH_ADDRESS, strict=True),
    ],
)
async def test_a_list_with_addresses_and_one_without_make_one_person(web, earlier, later, has_left):
    admin = await web.admin()
    [link] = await invite_list(admin, earlier)
    await use(web, link)
    [name] = set(await names(web)) - {"desk"}
    if has_left:
        await web.office.ask("person_remove", who=name)

    assert (await person(web, name))["id"] in (await preview_of_list(admin, later)).text
    assert await invite_list(admin, later) == []
    assert set(await names(web)) == {name, "desk"}


async def test_two_rows_of_one_list_are_compared_too(web):
    admin = await web.admin()
    text = "Name,Email\nAnn Roe,ann@example.com\nAnn Roe,"
    assert "This may be Ann Roe" in (await preview_of_list(admin, text)).text
    assert len(await invite_list(admin, text)) == 1


@pytest.mark.release
async def test_an_earlier_row_is_a_namesake_of_an_invited_guest(web):
    admin = await web.admin()
    assert await invite_list(admin, "Name,Email\nTom,")
    preview = await preview_of_list(admin, "Name,Email\nTom,tom@example.com\nTom,")
    assert (await person(web, "Tom"))["id"] in preview.rows[1]
    assert links_in(await admin.press(preview, "Create links")) == []


@pytest.mark.release
async def test_a_namesake_is_invited_once_the_administrator_says_so(web):
    admin = await web.admin()
    await invite_list(admin, "Name,Email\nAnn Roe,ann@example.com")
    await web.office.ask("person_suspend", who="Ann Roe")
    assert await invite_list(admin, "Name,Email\nAnn Roe,roe@example.com", namesake_0="yes")
    assert (await person(web, "ann@example.com"))["state"] == "suspended"
    assert (await person(web, "roe@example.com"))["state"] == "active"


@pytest.mark.release
async def test_no_box_invites_a_leaver_under_their_own_name(web):
    admin = await web.admin()
    await invite_list(admin, GOOGLE)
    await web.office.ask("person_suspend", who="First Example")
    for text in (ENTRA.replace("mail\n", "room\n"), "first example"):
        preview = await preview_of_list(admin, text)
        assert "suspended" in preview.one(id="refused").text
        assert not preview.all("input", type="checkbox")


@pytest.mark.release
async def test_those_who_share_only_a_first_name_or_a_mailbox_are_not_in_doubt(web):
    admin = await web.admin()
    assert len(await invite_list(admin, "Name,Surname\nFirst,Example\nFirst,Sample")) == 2
    assert len(await invite_list(admin, "info@example.com\ninfo@example.org")) == 2


@pytest.mark.release
async def test_a_name_that_staff_have_chosen_gets_them_nothing_from_a_list(web):
    await web.office.sign_in("eve", name="ann@example.com")
    admin = await web.admin()
    assert await invite_list(admin, "Email,Group\nann@example.com,finance") == []
    assert await invite_list(admin, "Email,Group\nann@example.com,finance", namesake_0="yes")
    assert (await person(web, "eve"))["group"] is None


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
async def test_a_preview_promises_exactly_the_links_that_are_made(web, seed):
    admin, random = await web.admin(), Random(seed)
    for _ in range(8):
        preview = await preview_of_list(
            admin, "\n".join(["Name,Email", *random.sample(SPELLINGS, 3)])
        )
        if not preview.named("button", "Create links"):
            continue
        boxes = [each.attrs["name"] for each in preview.all("input", type="checkbox")]
        ticked = {each: "yes" for each in boxes if random.random() < 0.3}
        links = links_in(await admin.press(preview, "Create links", **ticked))
        assert len(links) == len(preview.rows) - len(boxes) + len(ticked)
        if links:
            assert (await use(web, links[0])).private_key
        people = (await web.office.ask("person_list"))["people"]
        if (chosen := random.choice(people))["name"] != "desk":
            await web.office.ask("person_suspend", who=chosen["id"])


async def test_a_list_is_previewed_again_if_a_row_can_no_longer_be_invited(web):
    admin = await web.admin()
    preview = await preview_of_list(admin, "Yan\nZoe")
    await add(web, "Zoe")

    again = await admin.press(preview, "Create links")

    assert "no link was made" in again.text
    assert again.rows == ["Yan"]
    assert await names(web) == ["desk"]


async def test_add_person_refuses_another_case_and_asks_about_another_order(web):
    admin = await web.admin()
    await add_person(admin, "Ann Roe")
    assert "is known already as Ann Roe" in (await add_person(admin, "ann roe")).text
    question = await add_person(admin, "Roe, Ann")
    assert "may be the same person as Ann Roe" in question.text
    assert await names(web) == ["Ann Roe", "desk"]
    assert "was added" in (await admin.press(question, "Add person", namesake="yes")).text


async def test_add_person_leads_to_the_person_who_has_that_address(web):
    admin = await web.admin()
    await add_person(admin, "ann@example.org")
    again = await add_person(admin, "ann@example.org")
    assert "ann@example.org exists already, so nobody was added" in again.text
    assert await names(web) == ["ann@example.org", "desk"]


async def test_a_single_invitation_asks_too(web):
    admin = await web.admin()
    await invite_list(admin, GOOGLE)
    question = await invite(admin, "new=First+Example", name="phone")
    assert "may be the same person as First Example" in question.text
    assert (await admin.press(question, "Create link", namesake="yes")).one(id="link")


@pytest.mark.parametrize("name", ["ann.roe", "ann.roe@example.com"])
async def test_an_invitation_by_the_command_is_refused_if_it_may_be_for_a_leaver(web, name):
    await web.office.ask("person_add", name="Ann Roe")
    await web.office.ask("person_suspend", who="Ann Roe")
    with refused("alike"):
        await web.office.ask("tunnel_invite", name=name, owner=name)
    with refused("alike"):
        await web.office.ask("sign_in_link", name=name)


async def test_the_commands_make_no_second_identity_either(web):
    office = web.office
    await office.ask("person_add", name="ann")
    await add(web, "pc")
    with refused("known_person"):
        await office.invite("phone", owner="Ann")
    for action in ("person_add", "sign_in_link"):
        with refused("known_person"):
            await office.ask(action, name="Ann")
    with refused("alike"):
        await office.ask("person_add", name="ann@example.com")
    rows = [{"device": "pc", "person": "ann@example.com"}]
    preview = await office.ask("person_assign_many", service="wg0", assignments=rows, dry_run=True)
    assert "may be the same person as ann" in preview["results"][0]["problem"]
    await office.ask("person_add", name="ann@example.com", is_namesake=True)


async def test_a_link_signs_in_an_administrator_whom_the_provider_refuses(web):
    await web.office.sign_in("ada", "it")
    await web.office.recheck("ada")
    assert (await (await web.admin("ada")).open("/people")).status == 200
