"""The portal's actions on people and invitations do what the operator's do, with fewer rights."""

from functools import partial

import pytest
from msgspec.structs import fields

from nefia.api.action import declarations
from nefia.state.commands import AddTunnelPeerV4
from tests.hub.actions.office import new_key, refused

TWINS = {
    "portal_people": ("person_list", "search state limit cursor"),
    "portal_person": ("person_show", "who"),
    "portal_add_person": ("person_add", "name is_namesake"),
    "portal_set_person": ("person_set", "who group expires device_limit unset dry_run"),
    "portal_suspend_person": ("person_suspend", "who"),
    "portal_resume_person": ("person_resume", "who"),
    "portal_remove_person": ("person_remove", "who"),
    "portal_rename_person": ("person_rename", "who name is_namesake keep_key"),
    "portal_delete_person": ("person_delete", "who"),
    "portal_assign": ("person_assign", "name who drop_group end_key keep_key dry_run"),
    "portal_invitations": ("tunnel_invitations", "limit cursor"),
    "portal_uninvite": ("tunnel_uninvite", "name"),
    "portal_reissue": ("tunnel_reissue", "name valid lost"),
}
"""For each action of the portal, the operator's, and those of its fields that the portal has."""


def fields_of(action):
    return {each.name: (each.default, each.required) for each in fields(declarations()[action])}


@pytest.mark.parametrize("action", TWINS)
def test_the_portal_has_only_the_listed_fields_with_the_operators_defaults(action):
    """Twins share base classes, so a field that is added for operators could widen the portal."""
    twin, listed = TWINS[action]
    own = fields_of(action)
    assert own.keys() - {"secret", "new_secret", "id"} == {*listed.split()}
    for name in listed.split():
        assert own[name] == fields_of(twin)[name]


async def test_both_doors_give_the_same_answers_about_a_person(office):
    ada = await office.admin()

    async def life(ask, name):
        steps = [
            ("add_person", {"name": name}),
            ("set_person", {"who": name, "group": "office", "device_limit": 2}),
            ("suspend_person", {"who": name}),
            ("resume_person", {"who": name}),
            ("remove_person", {"who": name}),
            ("person", {"who": name}),
            ("delete_person", {"who": name}),
        ]
        answers = []
        for action, params in steps:
            answer = await ask(action, **params)
            answers.append(repr(answer).replace(answer["person"]["id"], "ID").replace(name, "NAME"))
        return answers

    async def operator(action, **params):
        return await office.ask(TWINS[f"portal_{action}"][0], **params)

    assert await life(ada, "Zoe") == await life(operator, "Yan")


async def test_both_doors_refuse_a_known_name_and_find_a_known_address(office):
    ada = await office.admin()
    for name in ("Zoe", "yan@example.org"):
        await office.ask("person_add", name=name)

    for add in (partial(office.ask, "person_add"), partial(ada, "add_person")):
        with refused("known_person"):
            await add(name="Zoe")
        assert (await add(name="yan@example.org"))["existed"]


async def test_the_portal_learns_no_name_of_another_tunnels_peer(office):
    ada = await office.admin()
    await office.ask("person_add", name="Zoe")
    await office.tunnel("add", name="here", public_key=new_key())
    await office.label("here", "somebody")
    await office.tunnel("add", service="wg1", name="backbone", public_key=(key := new_key()))
    await office.commit(AddTunnelPeerV4("wg1", "backbone", key, copies_nothing=True, owner="ops"))

    for answer in (await ada("suspend_person", who="Zoe"), await ada("person", who="Zoe")):
        assert "backbone" not in repr(answer)
        assert answer["left_open"] == ["here"]
        assert answer["is_left_open_elsewhere"]
    assert (await office.ask("person_show", who="Zoe"))["left_open"] == ["backbone", "here"]
