"""Does each step of a history to nefia and to the manual's model, and compares the two."""

import re
import time
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from copy import deepcopy
from datetime import UTC, datetime
from functools import partial
from itertools import count
from math import inf
from urllib.parse import urlencode

import outcome
import trio
from attrs import asdict

from nefia.base.errors import NefiaError
from tests.hub.actions.manual_model import DAY, ISSUER, NEVER, RULES, Access, Model, OpenId, Refused
from tests.hub.actions.office import BRANCH, PRINTER, Office, Visitor, new_key, secret_in
from tests.hub.actions.restoring import access, restore, save
from tests.portal.browser import Browser, Page
from tests.portal.web import Web

DESK = "desk"
"""The administrator who fills in the portal's forms."""
MARGIN_SECONDS = 2
"""No step is done this close to a deadline."""


class Disagreement(AssertionError):
    def __init__(self, kind: str, detail: str) -> None:
        super().__init__(f"{kind}: {detail}")
        self.kind = kind


class Declined(Exception):
    """nefia has refused a step, or has no form for it."""


def duration(seconds: float) -> str:
    return f"{seconds:.0f}s"


def changes(group: str | None = None, expires: float | None = None) -> dict:
    """Return an action's parameters. None leaves a setting out, and "" or NEVER deletes it."""
    params: dict = {}
    if group == "":
        params.setdefault("unset", []).append("group")
    elif group:
        params["group"] = group
    if expires == NEVER:
        params.setdefault("unset", []).append("expires")
    elif expires:
        params["expires"] = duration(expires)
    return params


def typed(group: str | None, days: float | None) -> dict[str, str]:
    """Return what to type into a form. None leaves a field alone, and "" or NEVER empties it."""
    fields = {}
    if group is not None:
        fields["group"] = group
    if days == NEVER:
        fields["expires"] = ""
    elif days:
        fields["expires"] = datetime.fromtimestamp(time.time() + days * DAY, UTC).strftime("%F")
    return fields


def seconds_until(last_day: str) -> float:
    if not last_day:
        return NEVER
    return datetime.fromisoformat(last_day).replace(tzinfo=UTC).timestamp() + DAY - time.time()


def fields_of(page: Page, button: str) -> dict[str, str]:
    buttons = page.named("button", button)
    if not buttons:
        raise Declined(f"no button {button}")
    return buttons[0].form.fields


class IsolatedOffice(Office):
    async def ask(self, action: str, **params):
        """Give each request its own task, so that none inherits who has asked the one before."""
        ask = partial(super().ask, action, **params)
        results = []

        async def run() -> None:
            results.append(await outcome.acapture(ask))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
        return results[0].unwrap()


class Driver:
    """Each `do_` method is a kind of step. It asks nefia, and then tells the model.

    If nefia refuses, the model hears nothing, so the comparison shows that nothing has changed.
    If the model refuses what nefia has done, the two disagree.
    """

    def __init__(self, office: Office, epoch: int) -> None:
        self.office = office
        self.epoch = epoch
        """The date at which the cluster's time began."""
        self.started = 0.0
        """The simulated time at which the cluster's own began."""
        self.web = Web(office)
        self.model = Model()
        self.browser: Browser | None = None
        self.sign_ins: dict[str, Visitor] = {}
        self.links: dict[str, str] = {}
        self.versions: list[OpenId] = []
        self.snapshots: dict[int, tuple[list, Model]] = {}
        self.unheld_keys = {PRINTER, BRANCH}
        """Those of the tunnel's file, and those that stand in for a lost key."""
        self.holders: dict[str, str] = {}
        """The id of the person under whom each key has worked."""
        self._numbers = count(1)

    async def start(self) -> None:
        await self.office.cluster.form("n1")
        self.started = trio.current_time()
        self._configure(OpenId())
        for group, target in RULES.items():
            await self.office.tunnel("access_allow", group=group, to=[target], default="any")
        for guest in ("gina", DESK):
            await self.office.ask("person_add", name=guest)
            self.model.add_person(guest)
        await self.office.ask("person_add", name="Ann", subject="ann")
        self.model.add_person("ann", ISSUER)

    async def step(self, kind: str, **params) -> bool:
        """Do one step and compare. Return whether nefia has accepted the step."""
        if not self._is_possible(kind, params):
            return False
        self.model.now = trio.current_time()
        is_accepted = True
        try:
            await getattr(self, f"do_{kind}")(**params)
        except (NefiaError, Declined) as error:
            is_accepted = False
            self.declined = error
        except Refused as rule:
            raise Disagreement("accepted", str(rule)) from None
        await self._leave_deadlines()
        await self._compare()
        return is_accepted

    def _is_possible(self, kind: str, params: dict) -> bool:
        """A shortened history may name what it has never made."""
        if params.get("who") and params["who"] not in self.model.people:
            return False
        return "device" not in params or params["device"] in self.model.devices

    async def _leave_deadlines(self) -> None:
        while True:
            now = self.model.now = trio.current_time()
            if all(abs(end - now) > MARGIN_SECONDS for end in self.model.deadlines()):
                return
            await trio.sleep(1)

    async def _compare(self) -> None:
        found = await self._observe()
        for name, device in self.model.devices.items():
            actual = found.pop(device.key, None)
            expected = self.model.access(device)
            if device.key in self.unheld_keys:
                continue
            if kind := self._difference(actual, expected):
                raise Disagreement(kind, f"{name} has {actual}, but the manual gives {expected}")
        if strangers := found.keys() - self.unheld_keys:
            raise Disagreement("admitted", f"no device has the keys {strangers}")

    async def _observe(self) -> dict[str, Access]:
        """Return what the hub lets each key reach, with the expiry that the list shows."""
        ends = {}
        for peer in (await self.office.tunnel("list"))["peers"]:
            self._require_one_holder(peer)
            if peer["expires_at"]:
                date = datetime.fromisoformat(peer["expires_at"]).timestamp()
                ends[peer["public_key"]] = self.started + date - self.epoch
        found = {}
        for key, (targets, _) in access(self.office).items():
            target = "any" if "any" in targets else ",".join(sorted(targets)) or "nothing"
            found[key] = Access(target, ends.get(key, NEVER))
        return found

    def _require_one_holder(self, peer: dict) -> None:
        """This needs no model: a key that has worked under a person never works under another."""
        key = peer["public_key"]
        if peer["state"] != "active" or not (peer["person"] or key in self.holders):
            return
        if self.holders.setdefault(key, peer["person"]) != peer["person"]:
            raise Disagreement("two holders", f"{peer['name']} has kept its key")

    def _difference(self, actual: Access | None, expected: Access | None) -> str:
        if actual is None or expected is None:
            if actual:
                return "admitted"
            return "kept out" if expected else ""
        if actual.target != expected.target:
            return "reach"
        # The portal turns a day into a duration by the real clock.
        is_far = self.model.now + DAY / 2 < expected.end < inf
        margin = DAY / 4 if is_far else MARGIN_SECONDS
        if actual.end > expected.end + margin:
            return "ends later"
        return "ends earlier" if actual.end < expected.end - margin else ""

    @asynccontextmanager
    async def _strictly(self, do_in_model) -> AsyncIterator[None]:
        """Do a step that the manual promises, so that nefia may refuse only if the model does."""
        try:
            yield
        except (NefiaError, Declined) as error:
            try:
                do_in_model(deepcopy(self.model))
            except Refused:
                raise error from None
            raise Disagreement("refused", str(error)) from error
        do_in_model(self.model)

    # People are named by their subject, with a 2 at the second issuer.

    async def _id(self, who: str) -> str:
        if not who:
            return ""
        wanted = self.model.people[who].issuer, who
        for person in (await self.office.ask("person_list"))["people"]:
            if (person["issuer"] or "", self._who(person["subject"], person["issuer"])) == wanted:
                return person["id"]
        if self.model.is_blank(who):
            raise Declined("the guest has gone with their invitation")
        raise Disagreement("unknown", f"{who} is not listed")

    def _who(self, subject: str, issuer: str | None) -> str:
        return subject if issuer in (None, ISSUER) else f"{subject}2"

    async def _person(self, command: str, who: str, **params) -> None:
        await self.office.ask(f"person_{command}", who=await self._id(who), **params)
        if who == DESK:
            self.browser = None

    def _set_person(self, who: str, group: str | None, expires: float | None) -> None:
        if group is not None:
            self.model.set_person_group(who, group)
        if expires is not None:
            self.model.set_person_expiry(who, expires)

    async def do_set_person(self, who, group=None, expires=None) -> None:
        await self._person("set", who, **changes(group, expires))
        self._set_person(who, group, expires)

    async def do_limit(self, who, limit) -> None:
        params = {"unset": ["device_limit"]} if limit is None else {"device_limit": limit}
        await self._person("set", who, **params)
        self.model.set_device_limit(who, limit)

    async def do_suspend(self, who) -> None:
        await self._person("suspend", who)
        self.model.suspend(who)

    async def do_resume(self, who) -> None:
        await self._person("resume", who)
        self.model.resume(who)

    async def do_remove_person(self, who) -> None:
        await self._person("remove", who)
        self.model.remove_person(who)

    # Commands for devices

    def _set_device(self, name: str, group: str | None, expires: float | None) -> None:
        if group is not None:
            self.model.set_group(name, group)
        if expires is not None:
            self.model.set_expiry(name, expires)

    async def do_add(self, name, group=None, expires=None) -> None:
        key = new_key()
        await self.office.tunnel("add", name=name, public_key=key, **changes(group, expires))
        self.model.add(name, key)
        self._set_device(name, group, expires)

    async def _tunnel(self, command: str, device: str, **params):
        return await self.office.tunnel(command, name=self.model.devices[device].key, **params)

    async def do_set(self, device, group=None, expires=None) -> None:
        await self._tunnel("set", device, **changes(group, expires))
        self._set_device(device, group, expires)

    async def do_renews(self, device) -> None:
        await self._tunnel("set", device, renews=True)
        self.model.renews(device)

    async def do_route(self, device, is_routed) -> None:
        addresses = (await self._tunnel("show", device))["peer"]["allowed_ips"]
        networks = [each for each in addresses if each.endswith("/32")]
        if is_routed:
            networks.append(f"172.20.{next(self._numbers)}.0/24")
        await self._tunnel("set", device, allowed_ips=networks)
        self.model.route(device, is_routed)

    async def do_assign(self, device, who, keeps=True, drops=False) -> None:
        options = {"keep_key": keeps, "end_key": not keeps, "drop_group": drops}
        name = await self._name(device)
        await self._person("assign", who, name=name, service="wg0", **options)
        await self._assigned(device, name, who, drops)

    async def do_assign_many(self, device, who, keeps=True, drops=False) -> None:
        name = await self._name(device)
        row = {"device": name, "person": await self._id(who)}
        row |= {"keep_key": keeps, "end_key": not keeps, "drop_group": drops}
        await self.office.ask("person_assign_many", assignments=[row], service="wg0")
        await self._assigned(device, name, who, drops and who != self.model.devices[device].person)

    async def _assigned(self, device: str, name: str, who: str, drops: bool) -> None:
        """A device whose key has ended gets a new file at once, so that it can be compared."""
        key = (await self.office.peer(name))["public_key"]
        has_ended = key != self.model.devices[device].key
        self.model.assign(device, who, key, drops)
        if has_ended:
            await self.do_rotate(device)

    async def do_merge(self, who, into) -> None:
        if into not in self.model.people:
            raise Declined("nobody has that name")
        ids = await self._id(who), await self._id(into)
        await self._person("merge", who, into=ids[1])
        self.model.merge(who, into)
        self.holders = {key: ids[1] if it == ids[0] else it for key, it in self.holders.items()}

    async def do_disable(self, device) -> None:
        await self._tunnel("disable", device)
        self.model.disable(device)

    async def do_enable(self, device) -> None:
        await self._tunnel("enable", device)
        self.model.enable(device)

    async def do_rotate(self, device) -> None:
        key = new_key()
        await self._tunnel("rotate", device, public_key=key)
        self.model.rotate(device, key)

    async def do_remove(self, device) -> None:
        await self._tunnel("remove", device)
        self.model.remove(device)

    async def do_default(self, default) -> None:
        await self.office.tunnel("access_default", default=default)
        self.model.default = default

    # Links

    async def do_invite(self, name, who="", group=None, expires=None, valid=DAY) -> None:
        params = changes(group, expires) | {"valid": duration(valid)}
        if who:
            params["person"] = await self._id(who)
        else:
            params["owner"] = name
        self.links[name] = secret_in(await self.office.tunnel("invite", name=name, **params))
        self.model.invite(name, who, "", valid, group or "", expires)

    async def do_reissue(self, device, lost=False) -> None:
        name = await self._name(device)
        self.links[device] = secret_in(await self._tunnel("reissue", device, lost=lost))
        await self._reissued(device, name, "", lost)

    async def _name(self, device: str) -> str:
        return (await self._tunnel("show", device))["peer"]["name"]

    async def _reissued(self, device: str, name: str, maker: str, lost: bool) -> None:
        if lost:
            key = (await self.office.peer(name))["public_key"]
            self.unheld_keys.add(key)
            self.model.rotate(device, key)
        self.model.reissue(device, maker, DAY)

    async def do_use(self, link) -> None:
        if link not in self.links:
            raise Declined("no such link was made")
        key = new_key()
        async with self._strictly(lambda model: model.use_link(link, key)):
            await Visitor(self.office, self.links[link]).use(key)

    # The provider

    def _configure(self, openid: OpenId) -> None:
        self.office.configure(**asdict(openid, recurse=False))
        self.model.openid = openid

    async def do_push(self, **settings) -> None:
        self.versions.append(self.model.openid)
        self._configure(OpenId(**settings))

    async def do_roll_back(self) -> None:
        if not self.versions:
            raise Declined("nothing was pushed")
        self._configure(self.versions.pop())

    async def do_sign_in(self, subject, claims) -> None:
        issuer = self.model.openid.issuer
        who = self._who(subject, issuer)
        self.model.hear_provider(who, claims)
        async with self._strictly(lambda model: model.sign_in(who)):
            self.sign_ins[who] = await self.office.sign_in(subject, *claims, issuer=issuer)

    async def do_recheck(self, who, claims) -> None:
        openid = self.model.openid
        if not ISSUER == openid.issuer == self.model.people[who].issuer:
            raise Declined("the provider is not asked about this person")
        await self.office.recheck(who, *(claims if openid.admits(claims) else ()))
        self.model.hear_provider(who, claims)

    def _signed_in(self, who: str, action: str, **params) -> Awaitable:
        if who not in self.sign_ins:
            raise Declined("the person has never signed in")
        return self.sign_ins[who](action, **params)

    async def do_add_own(self, who, name) -> None:
        key = new_key()
        try:
            await self._signed_in(who, "add_device", name=name, public_key=key)
        except NefiaError as error:
            # These refusals come after the person's claims have been mapped again.
            if error.details.get("reason") in ("restricted", "disabled", "limit"):
                self.model.map_claims(who)
            raise
        self.model.add_own_device(who, f"{name}@{who}", key)

    async def do_rotate_own(self, who, device) -> None:
        key = new_key()
        await self._signed_in(who, "rotate", name=self.model.devices[device].key, public_key=key)
        self.model.rotate_own_device(who, device, key)

    async def do_remove_own(self, who, device) -> None:
        await self._signed_in(who, "remove", name=self.model.devices[device].key)
        self.model.remove_own_device(who, device)

    # The help desk's forms

    async def _open(self, path: str, **query: str) -> Page:
        if not self.model.is_active(DESK):
            raise Declined("the help desk is not active")
        if self.browser is None:
            self.browser = await self.web.admin(DESK)
        page = await self.browser.open(f"{path}?{urlencode(query)}")
        assert page.status < 429, page.text
        return page

    async def _press(self, page: Page, button: str, **fields: str) -> Page:
        if missing := fields.keys() - fields_of(page, button).keys():
            raise Declined(f"no fields {missing}")
        answer = await self.browser.press(page, button, **fields)
        assert answer.status < 429, answer.text
        if answer.status != 200:
            raise Declined(answer.wrong or answer.text)
        return answer

    def _save_person_fields(self, who: str, shown: dict, fields: dict) -> None:
        """A person gets what the form has when it is sent, whoever has filled it in."""
        sent = shown | fields
        if "group" in sent:
            self.model.set_person_group(who, sent["group"])
        if sent.get("expires") != shown.get("expires"):
            self.model.set_person_expiry(who, seconds_until(sent["expires"]))

    async def do_person_form(self, who, group=None, days=None) -> None:
        page = await self._open("/person", id=await self._id(who))
        fields = typed(group, days)
        await self._press(page, "Save", **fields)
        self._save_person_fields(who, fields_of(page, "Save"), fields)

    async def do_device_form(self, device, group=None, days=None) -> None:
        page = await self._open("/device", name=self.model.devices[device].key)
        fields = typed(group, days)
        await self._press(page, "Save", **fields)
        shown = fields_of(page, "Save")
        edited = {name: value for name, value in fields.items() if value != shown[name]}
        if "group" in edited:
            self.model.set_group(device, edited["group"])
        if edited.get("expires"):
            self.model.set_expiry(device, seconds_until(edited["expires"]))
        elif "expires" in edited:
            self.model.delete_expiry(device)

    async def do_assign_form(self, device, who) -> None:
        page = await self._open("/device/assign", name=self.model.devices[device].key)
        wanted = await self._id(who)
        for form in page.all("form"):
            if form.fields.get("who") == wanted:
                name = await self._name(device)
                answer = await self.browser.post(page.url, form.fields)
                drops = "It loses the group" in answer.text
                for question in (it for it in answer.all("form") if "leavers" in it.fields):
                    answer = await self.browser.post(page.url, question.fields | {"end_key": ""})
                if answer.status != 200:
                    raise Declined(answer.text)
                await self._assigned(device, name, who, drops)
                return
        raise Declined("the person is not offered")

    async def do_invite_form(self, name, who, **settings) -> None:
        page = await self._open("/invitations/new", person=await self._id(who))
        await self._invite(page, name, who, **settings)

    async def do_invite_new_form(self, name, guest, **settings) -> None:
        page = await self._open("/invitations/new", search=guest)
        await self._invite(page, name, guest, **settings)

    async def _invite(self, page, name, who, group=None, days=None, lasts=0) -> None:
        fields = typed(group, days)
        if lasts:
            fields["lasts"] = str(lasts)
        self._keep_link(name, await self._press(page, "Create link", name=name, **fields))
        self.model.add_person(who)
        self._save_person_fields(who, fields_of(page, "Create link"), fields)
        self.model.invite(name, who, DESK, DAY, "", lasts * DAY or None)

    async def do_reissue_form(self, device) -> None:
        page = await self._open("/device/reissue", name=self.model.devices[device].key)
        self._keep_link(device, await self._press(page, "Create link"))
        self.model.reissue(device, DESK, DAY)

    def _keep_link(self, name: str, page: Page) -> None:
        self.links[name] = re.search(r"/invite/([\w-]+)", page.response.text)[1]

    # Time and snapshots

    async def do_wait(self, seconds) -> None:
        await trio.sleep(seconds)

    async def do_save(self, slot) -> None:
        self.snapshots[slot] = save(self.office)

    async def do_restore(self, slot) -> None:
        if slot not in self.snapshots:
            raise Declined("nothing was saved")
        async with self._strictly(lambda _: None):
            await restore(self.office, self.snapshots[slot])
