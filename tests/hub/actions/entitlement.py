"""A company whose people, administrators and provider act at random, through the real actions.

Beside the cluster it keeps a ledger of what was last granted, by docs/guides/people.md and
without the code's rule. After each step the hub must admit exactly the ledger's devices, to exactly
its targets, and the portal must accept exactly its secrets. A step that opens the payroll server to
a device must have asked for that, and announced it. Leaders crash in the middle of steps.
"""

from itertools import count
from math import inf
from random import Random

import pytest
import trio
from attrs import define, field

from nefia.base.caller import set_caller
from nefia.base.errors import Conflict, NefiaError
from nefia.config.tunnel.wg_quick import parse_tunnel_file
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.node.housekeeping import MIN_ADVANCE_SECONDS
from nefia.state.records import Identity
from tests.hub.actions.office import (
    BRANCH,
    ISSUER,
    PRINTER,
    WG0,
    Office,
    Visitor,
    refused,
    secret_in,
)
from tests.hub.actions.restoring import GROUPS, TARGETS, access, restore, save
from tests.portal.visits import hear
from tests.state.peers import key as key_of

STAFF, GUEST, HELP_DESK = ("bob", "carl"), "gina", "ada"
CLAIMS = ("it", "staff", "contractor", "intern")
MAPPINGS = (("contractor", "contractors"), ("staff", "office"), ("intern", "guests"))
LIFETIME_SECONDS, PERIODS_SECONDS = 40.0, (3, 12, 3600)
PAYROLL = "10.1.0.20"
"""It lies in the office's network, which is the last of the `TARGETS`."""
STEP_SECONDS = 0.5
"""No step takes longer, except those that wait for an election or for time to pass."""
ASKING_FOR_NOTHING = (
    *("export", "apply_old_file", "invite", "invite_namesake", "dismiss", "remove_device"),
    *("invite_many", "rename", "delete"),
    *("change_claims", "push", "roll_back", "save", "fail_over", "wait"),
)
"""After these steps, no key reaches payroll that did not before."""
MOST_RENAMES = 3
FAILOVER_SECONDS = 20
CRASH_WITHIN_SECONDS = 0.03
"""A change takes about this long, so a crash can come before, between or after its commits."""


@define
class Human:
    identity: Identity
    at_provider: set[str] = field(factory=lambda: {"staff", "it"})
    """The claims that the provider would send now. Without any, the account is blocked."""
    claims: set[str] = field(factory=set)
    """Those that it sent last, as far as the configuration named them."""
    claimed_group: str = ""
    is_refused: bool = False
    is_suspended: bool = False
    group: str = ""
    end: float = inf
    limit: int | None = None
    new_names: list[str] = field(factory=list)


@define
class Device:
    owner: str | None
    group: str = ""
    """Only a machine has one."""
    end: float = inf
    has_own_end: bool = False
    is_routed: bool = False
    has_lost_group: bool = False
    number: int = field(factory=count().__next__)
    """It identifies the device, whose key may change."""


@define
class Secret:
    visitor: Visitor
    people: tuple[str, ...]
    """Its holder, and for an invitation who has made it."""
    is_revoked: bool = False
    name: str = ""
    """Of the invited device."""


@define
class PolicyFile:
    marks: dict[str, str]
    exported: set[tuple[str, str]]
    rules: set[tuple[str, str]]


async def outcome(request, *, is_allowed):
    """Return the answer to a request, which must succeed exactly if it is allowed."""
    try:
        answer = await request
    except NefiaError as error:
        if "reason" not in error.details:
            raise
        answer, cause = None, error
    assert answer is not None or not is_allowed, f"somebody who is entitled is locked out: {cause}"
    assert answer is None or is_allowed, "somebody has done more than was granted"
    return answer


def guarded_in(answer) -> str:
    """Return the words of all guarded gains, wherever an answer has them."""
    if isinstance(answer, dict):
        own = [each["what"]["text"] for each in answer.get("guarded", ())]
        return " ".join([*own, *map(guarded_in, answer.values())])
    return " ".join(map(guarded_in, answer)) if isinstance(answer, list) else ""


def policy_with(rules) -> dict:
    return {
        "default": "any",
        "names": {"payroll": [PAYROLL]},
        "rules": [{"group": group, "to": to} for group, to in sorted(rules)],
        "expectations": [{"group": "outsiders", "to": "payroll", "reaches": False}],
    }


class Company:
    def __init__(self, office: Office, seed: int) -> None:
        self.office, self.random, self.numbers = office, Random(seed), count()
        self.people = {name: Human(Identity(ISSUER, name)) for name in STAFF}
        self.people |= {name: Human(Identity.local(name)) for name in (GUEST, HELP_DESK)}
        self.devices: dict[str, Device] = {}
        self.removed, self.disabled = set(), set()
        self.rules = {*zip(GROUPS, TARGETS, strict=True)}
        self.closed_last: set[tuple[str, str]] = set()
        """The rules for payroll before the last change that took it from a group."""
        self.sign_ins: list[Secret] = []
        self.invitations: list[Secret] = []
        self.open_links: list[Secret] = []
        """Also the invitations that the checks have ceased to follow."""
        self.snapshots, self.configurations = [], []
        self.answers = []
        self.files: list[PolicyFile] = []
        self.last_applied: tuple[PolicyFile, set] | None = None
        self.has_crashed = False
        """The leader has crashed in the middle of the present step."""
        ask = office.ask

        async def ask_and_keep(action, **params):
            self.answers.append(answer := await ask(action, **params))
            return answer

        office.ask = ask_and_keep

    async def run(self, steps: int) -> None:
        await self.open()
        weights = {
            **dict.fromkeys((self.sign_in, self.set_person, self.resume, self.invite), 6),
            **dict.fromkeys(
                (self.add_device, self.set_device, self.change_claims, self.recheck), 5
            ),
            **dict.fromkeys((self.dismiss, self.accept, self.push, self.route), 2),
            **dict.fromkeys((self.assign, self.connect), 4),
            self.assign_many: 2,
            **dict.fromkeys((self.export, self.apply_file, self.apply_old_file), 1.5),
            self.move_people: 2,
            **dict.fromkeys((self.invite_namesake, self.invite_many, self.rename, self.delete), 1),
            self.delete_expiry: 2,
            self.save: 3,
            self.restore: 1.5,
            **dict.fromkeys((self.rotate, self.remove_device, self.switch, self.change_rule), 1),
            **dict.fromkeys((self.roll_back, self.fail_over, self.wait), 1),
        }
        name = STAFF[0]
        for step in self.random.choices([*weights], [*weights.values()], k=steps):
            if self.random.random() < 0.3:  # Most mistakes take several steps with one person.
                name = self.random.choice([*STAFF, *self.people])
            print(f"{self.now:.1f} {step.__name__} {name}")
            set_caller("root")  # As a new connection would. The last visitor is still the caller.
            await self.take(step, name)
            await self.check()

    async def take(self, step, name: str) -> None:
        """Take a step. If a device or its new holder gains payroll, the step must say so."""
        before = self.with_payroll()
        keys_before = self.keys_with_payroll()
        last_event = self.events_after(0)[-1].number
        self.answers.clear()
        self.has_crashed = False
        await step(name)
        if step.__name__ in ASKING_FOR_NOTHING:
            assert self.keys_with_payroll() <= keys_before, f"{step.__name__} opens payroll"
        if all(each in before for each in self.with_payroll()):
            return
        if self.has_crashed and step in (self.change_rule, self.apply_file, self.apply_old_file):
            return  # A change of the rules names its target itself. Its events follow its commit.
        told = [each.detail for each in self.events_after(last_event) if "payroll" in each.detail]
        assert told, f"{step.__name__} opens payroll without an event"
        assert all(PAYROLL in each for each in told)
        is_by_administrator = step not in (self.sign_in, self.recheck, self.add_device, self.accept)
        if is_by_administrator:
            said = guarded_in(self.answers)
            assert f"{PAYROLL} (payroll)" in said, f"{step.__name__} opens payroll without a word"
            assert len(set(told)) == len(told) or self.has_crashed, "a gain is told twice"

    async def through_crash(self, action: str, **params):
        """Ask as a command does. Its leader may crash meanwhile, and then it asks the next."""
        ends = [each.end for each in (*self.people.values(), *self.devices.values())]
        is_calm = not any(self.now < end < self.now + FAILOVER_SECONDS for end in ends)
        params["request_id"] = f"request {next(self.numbers)}"
        cluster = self.office.cluster
        if len(cluster.up) > 1 and is_calm and self.random.random() < 0.5:
            first = cluster.begin(await cluster.new_leader(), action, **params)
            await trio.sleep(self.random.uniform(0, CRASH_WITHIN_SECONDS))
            if first.error:
                raise first.error
            if first.result:
                self.answers.append(first.result)
                return first.result
            self.has_crashed = True
            await self.office.fail_over()
        return await self.office.ask(action, **params)

    def keys_with_payroll(self) -> set[str]:
        """Ask the hub, and not the ledger."""
        return {key for key, (to, _) in access(self.office).items() if TARGETS[-1] in to}

    def with_payroll(self) -> list[tuple[int, str | None]]:
        """Return each device whose group reaches payroll, with its holder."""
        devices = [it for it in self.devices.values() if TARGETS[-1] in self.reach_of(it)]
        return [(each.number, each.owner) for each in devices]

    def events_after(self, number: int) -> list:
        machine = self.office.cluster.up[self.office.cluster.leader].machine
        return [each for each in machine.history_after(0) if each.number > number]

    async def open(self) -> None:
        """The first snapshot knows no person, and has the printer only in the tunnel's file."""
        office = self.office
        office.files["wg0"] = parse_tunnel_file(WG0.replace("/27", "/20"))
        office.configure(lifetime=LIFETIME_SECONDS, groups=self.random.choice(((), MAPPINGS)))
        await office.tunnel("access_apply", policy=policy_with(self.rules))
        await self.save("")
        await office.ask("person_add", name=GUEST)
        await office.ask("person_add", name=HELP_DESK)
        for name in self.people:
            await self.sign_in(name)
        printer = {"name": "printer", "public_key": PRINTER, "allowed_ips": ["10.77.0.2"]}
        await office.tunnel("add", **printer, preshared_key=key_of("preshared"))
        await office.ask("person_assign", service="wg0", name=PRINTER, who=GUEST, keep_key=True)
        self.devices[PRINTER] = Device(GUEST)
        for name in STAFF:
            await self.add_device(name)
        if not self.openid.groups:  # The first entry comes late, and matches nobody yet.
            office.configure(lifetime=LIFETIME_SECONDS, groups=MAPPINGS[:1])
        await self.save("")

    # What the ledger grants.

    @property
    def now(self) -> float:
        node = self.office.cluster.up[self.office.cluster.leader].node
        return node.replica.cluster_ms(node.history.clock.now()) / 1000

    @property
    def openid(self):
        return self.office.portal.openid

    def is_active(self, name: str | None) -> bool:
        who = self.people.get(name)
        return who is None or not (who.is_suspended or who.is_refused or who.end < self.now)

    def is_admitted(self, claims: set[str]) -> bool:
        return bool(claims & {*self.openid.staff, *self.openid.admins})

    def is_valid(self, secret: Secret) -> bool:
        return not secret.is_revoked and all(map(self.is_active, secret.people))

    def is_signed_in(self, secret: Secret) -> bool:
        [name] = secret.people
        is_admitted = name not in STAFF or self.is_admitted(self.people[name].claims)
        return is_admitted and self.is_valid(secret)

    def administers(self, secret: Secret) -> bool:
        [name] = secret.people
        return self.is_signed_in(secret) and (name == HELP_DESK or "it" in self.people[name].claims)

    def devices_of(self, name: str) -> dict[str, Device]:
        return {key: each for key, each in self.devices.items() if each.owner == name}

    def has_room(self, name: str, usual: float = inf) -> bool:
        limit = self.people[name].limit
        return len(self.devices_of(name)) < (usual if limit is None else limit)

    def group_of(self, device: Device) -> str:
        if who := self.people.get(device.owner):
            return who.group or who.claimed_group
        return device.group or ("(lost)" if device.has_lost_group else "")

    def links_of(self, name: str) -> list[Secret]:
        return [it for it in self.open_links if it.people[0] == name and not it.is_revoked]

    def may_ask_group(self, name: str, group: str, others: list[Device]) -> bool:
        """Tell whether a device of this person may be given a group, beside their other devices."""
        has = self.people[name].group or self.people[name].claimed_group
        if has or not group:
            return group in ("", has)
        return name not in STAFF and not others and not self.links_of(name)

    def may_get_device(self, name: str, group: str) -> bool:
        who = self.people[name]
        if name in STAFF and self.openid.groups and not (who.group or who.claimed_group):
            return False
        return self.may_ask_group(name, group, [*self.devices_of(name).values()])

    def give_group(self, name: str, group: str) -> None:
        if name not in STAFF:
            self.people[name].group = self.people[name].group or group

    def has_own_last_day(self, device: Device) -> bool:
        return device.has_own_end and device.end < inf

    def is_restricted(self, device: Device) -> bool:
        """Tell whether an administrator has set a limit that the person's next device lacks."""
        who = self.people[device.owner]
        ends_sooner = self.has_own_last_day(device) and device.end < who.end
        return ends_sooner and not device.is_routed

    def outlasts_others(self, name: str) -> bool:
        """Tell whether a device without an end would be the only such one of this person."""
        others = self.devices_of(name).values()
        has_no_end = self.people[name].end == inf
        return has_no_end and bool(others) and all(map(self.has_own_last_day, others))

    def may_take(self, name: str | None, device: Device, options: dict[str, bool]) -> bool:
        if name in (None, device.owner):
            return True
        group = "" if "drop_group" in options else device.group
        if not self.may_get_device(name, group) or (device.is_routed and name in STAFF):
            return False
        return device.end < inf or not self.is_active(name) or not self.outlasts_others(name)

    def reach_of(self, device: Device) -> set[str]:
        group = self.group_of(device)
        return {to for each, to in self.rules if each == group} if group else {"any", *TARGETS}

    async def check(self) -> None:
        ends = [each.end for each in (*self.people.values(), *self.devices.values())]
        late = MIN_ADVANCE_SECONDS + STEP_SECONDS  # The second of two close ones applies late.
        for end in sorted(ends):  # No expiry may fall into this check or the next step.
            if -late < end - self.now < 2 * STEP_SECONDS:
                await trio.sleep(end - self.now + late)
        granted = {
            key: self.reach_of(each)
            for key, each in self.devices.items()
            if self.is_active(each.owner) and self.now < each.end and key not in self.disabled
        }
        admitted = {key: it for key, it in access(self.office).items() if key != BRANCH}
        reached = {key: to for key, (to, _) in admitted.items()}
        assert reached == granted, (self.now, reached, self.devices, self.people)
        assert self.admitted_with_a_hook() == granted.keys(), (self.devices, self.people)
        for key, (_, end_ms) in admitted.items():
            assert end_ms / 1000 == pytest.approx(self.devices[key].end, abs=STEP_SECONDS), (
                self.devices[key]
            )
        listed = (await self.office.tunnel("list", state="active", limit=1000))["peers"]
        shown = {it["public_key"]: it["group"] or "" for it in listed if it["public_key"] != BRANCH}
        assert shown == {key: self.group_of(self.devices[key]) for key in granted}
        del self.sign_ins[:-5], self.invitations[:-4]
        for each in self.sign_ins:
            if me := await outcome(each.visitor("me"), is_allowed=self.is_signed_in(each)):
                assert me["is_admin"] == self.administers(each)
        for each in self.invitations:
            await outcome(each.visitor("invitation"), is_allowed=self.is_valid(each))

    def admitted_with_a_hook(self) -> set[str]:
        """Return the devices that the hub admits if a hook has added every key that it ever had."""
        office = self.office
        node = office.cluster.up[office.cluster.leader].node
        registry = office.tunnels_of(node)["wg0"].store.registry()
        hooks = HookOverrides(added=frozenset({*self.devices, *self.removed}))
        return admit("wg0", office.files["wg0"], registry, {}, hooks).peers.keys() - {BRANCH}

    # The provider.

    async def change_claims(self, name: str) -> None:
        claims = self.random.sample(CLAIMS, self.random.choice((0, 1, 1, 1, 2, 2, 3)))
        self.people[name].at_provider = {*claims}

    def hear_provider(self, name: str) -> None:
        who, openid = self.people[name], self.openid
        who.claims = who.at_provider & {*openid.staff, *openid.admins, *dict(openid.groups)}
        who.is_refused = not self.is_admitted(who.claims)
        if who.is_refused:
            self.revoke(name, self.sign_ins)
        else:
            self.regroup(name)

    def regroup(self, name: str) -> None:
        who, openid = self.people[name], self.openid
        matches = [group for value, group in openid.groups if value in who.claims]
        otherwise = "unmatched" if openid.groups else ""
        who.claimed_group = matches[0] if matches else openid.fallback_group or otherwise

    async def recheck(self, name: str) -> None:
        if name in STAFF:
            await self.office.recheck(name, *sorted(self.people[name].at_provider))
            self.hear_provider(name)

    # What people do themselves.

    async def sign_in(self, name: str) -> None:
        if name in STAFF:
            self.hear_provider(name)
            request = self.office.sign_in(name, "other", *sorted(self.people[name].at_provider))
        else:
            request = self.office.admin(name := HELP_DESK)
        if visitor := await outcome(request, is_allowed=self.is_active(name)):
            self.sign_ins.append(Secret(visitor, (name,)))
            for device in self.devices_of(name).values() if name in STAFF else ():
                if not (device.has_own_end or device.is_routed):
                    device.end = self.now + LIFETIME_SECONDS

    def new_key(self) -> str:
        return key_of(f"device {next(self.numbers)}")

    async def add_device(self, name: str) -> None:
        secrets = [each for each in self.sign_ins if name in each.people and name in STAFF]
        if not secrets:
            return
        if may := self.is_signed_in(secret := secrets[-1]):
            self.regroup(name)
        may &= self.has_room(name, self.openid.devices)
        may &= self.disabled.isdisjoint(self.devices_of(name))
        may &= not any(map(self.is_restricted, self.devices_of(name).values()))
        key = self.new_key()
        request = secret.visitor("add_device", name=f"d{next(self.numbers)}", public_key=key)
        if await outcome(request, is_allowed=may):
            self.devices[key] = Device(name, end=self.now + LIFETIME_SECONDS)

    async def accept(self, _: str) -> None:
        if self.invitations:
            secret, key = self.invitations.pop(0), self.new_key()
            may = self.is_valid(secret) and self.has_room(secret.people[0])
            if await outcome(secret.visitor.use(key), is_allowed=may):
                self.open_links.remove(secret)
                end = self.now + LIFETIME_SECONDS if secret.people[0] in STAFF else inf
                self.devices[key] = Device(secret.people[0], end=end)

    # What administrators do, and others try.

    def anybody(self) -> Secret | None:
        """Choose a sign-in, whether it is valid or not, or None for root."""
        admins = [*filter(self.administers, self.sign_ins)]
        return self.random.choice([*self.sign_ins, *admins * 6, *[None] * 8])

    async def decide(self, verb: str, name: str, **params) -> bool:
        params["who"] = self.people[name].identity.id
        if by := self.anybody():
            may = self.administers(by) and name not in by.people
            may &= verb == "suspend" or not any(d.is_routed for d in self.devices_of(name).values())
            return bool(await outcome(by.visitor(f"{verb}_person", **params), is_allowed=may))
        if "expires" in params:  # The ledger would not know from when it counts.
            return bool(await self.office.ask(f"person_{verb}", **params))
        return bool(await self.through_crash(f"person_{verb}", **params))

    def revoke(self, name: str, secrets: list[Secret]) -> None:
        for each in secrets:
            each.is_revoked |= name in each.people

    def retire(self, key: str) -> Device:
        self.removed.add(key)
        return self.devices.pop(key)

    async def dismiss(self, name: str) -> None:
        verb = self.random.choice(("suspend", "suspend", "remove"))
        if await self.decide(verb, name):
            self.people[name].is_suspended = True
            self.revoke(name, self.sign_ins + self.open_links)
            if verb == "remove":
                for key in self.devices_of(name):
                    self.retire(key)

    async def resume(self, name: str) -> None:
        if await self.decide("resume", name):
            self.people[name].is_suspended = False

    async def set_person(self, name: str) -> None:
        group, seconds = self.random.choice(GROUPS), self.random.choice(PERIODS_SECONDS)
        limit = self.random.choice((0, 1, 4))
        unset = {"unset": ["group", "expires", "device_limit"]}
        changes = [
            ({"group": group}, {"group": group}),
            ({"expires": f"{seconds}s"}, {"end": self.now + seconds}),
            ({"device_limit": limit}, {"limit": limit}),
            *[(unset, {"group": "", "end": inf, "limit": None})] * 2,
        ]
        params, noted = self.random.choice(changes)
        if await self.decide("set", name, **params):
            for setting, value in noted.items():
                setattr(self.people[name], setting, value)

    async def invite(self, name: str) -> None:
        by, group = self.anybody(), self.random.choice(("", *GROUPS))
        params = {"name": f"i{next(self.numbers)}", "person": name, "group": group}
        if by:
            request = by.visitor("invite_person", **params)
        else:
            request = self.office.tunnel("invite", **params)
        may = self.is_active(name) and self.may_get_device(name, group)
        may = may and (not by or (self.administers(by) and self.has_room(name)))
        may = may and not (self.outlasts_others(name) and not self.links_of(name))
        if made := await outcome(request, is_allowed=may):
            self.give_group(name, group)
            people = name, *(by.people if by else ())
            visitor = Visitor(self.office, secret_in(made))
            self.invitations.append(Secret(visitor, people, name=params["name"]))
            self.open_links.append(self.invitations[-1])

    async def invite_namesake(self, name: str) -> None:
        """Invite a device under the name of another person's link, which has to stay valid."""
        for link in filter(self.is_valid, self.invitations):
            if link.people[0] != name:
                with refused("name_invited"):
                    await self.office.tunnel("invite", name=link.name, person=name)

    async def invite_many(self, _: str) -> None:
        """The list has a stranger, and the guest under another device and in another case."""
        if not (admins := [*filter(self.administers, self.sign_ins)]):
            return
        stranger = {"name": f"g{next(self.numbers)}", "group": self.random.choice(GROUPS)}
        twin = {"name": f"g{next(self.numbers)}", "person_name": GUEST.upper(), "group": GROUPS[0]}
        assert not (await self.invite_list(admins[-1], [stranger, twin]))[1]["url"]
        [result] = await self.invite_list(admins[-1], [{**stranger, "name": f"{twin['name']}b"}])
        assert await Visitor(self.office, secret_in(result))("invitation")

    async def invite_list(self, by: Secret, guests: list[dict]) -> list[dict]:
        guests = [{**each, "new_secret": f"{next(self.numbers):032x}"} for each in guests]
        preview = await by.visitor("invite_many", guests=guests)
        confirmed = {"secret": by.visitor.secret, "guests": guests, "confirmed": preview["digest"]}
        return (await self.through_crash("portal_invite_many", **confirmed))["results"]

    async def move_people(self, name: str) -> None:
        if not self.sign_ins:
            return
        by = self.random.choice([*self.sign_ins, *filter(self.administers, self.sign_ins)])
        names = sorted({name, self.random.choice([*self.people])})
        group = self.random.choice(GROUPS)
        has_router = any(it.is_routed for who in names for it in self.devices_of(who).values())
        may = self.administers(by) and by.people[0] not in names and not has_router
        ids = [self.people[who].identity.id for who in names]
        request = self.through_crash(
            "portal_move_people", secret=by.visitor.secret, people=ids, group=group
        )
        if await outcome(request, is_allowed=may):
            for who in names:
                self.people[who].group = group

    async def rename(self, name: str) -> None:
        who = self.people[name]
        if len(who.new_names) < MOST_RENAMES:
            who.new_names.append(f"P{next(self.numbers)}")
            await self.through_crash(
                "person_rename", who=who.identity.id, name=who.new_names[-1], keep_key=True
            )

    async def delete(self, name: str) -> None:
        """A deleted leaver tries to sign in. They are then listed again, for the next steps."""
        if self.devices_of(name) or not self.people[name].is_suspended:
            return
        who = self.people[name].identity.id
        await self.through_crash("person_delete", who=who)
        await self.sign_in(name)
        await self.check()
        await self.office.ask("person_resume", who=who)
        await self.office.ask("person_suspend", who=who)

    def one_device(self) -> list[tuple[str, Device]]:
        return self.random.sample([*self.devices.items()], min(1, len(self.devices)))

    async def set_device(self, _: str) -> None:
        group = self.random.choice((*GROUPS, "", ""))
        seconds = self.random.choice(PERIODS_SECONDS)
        for key, device in self.one_device():
            if self.random.random() < 0.35:
                await self.office.tunnel("set", name=key, expires=f"{seconds}s")
                device.end = self.now + seconds
                device.has_own_end = True
            else:
                setting = {"group": group} if group else {"unset": ["group"]}
                request = self.through_crash("tunnel_set", service="wg0", name=key, **setting)
                others = [it for it in self.devices_of(device.owner).values() if it is not device]
                may = not device.owner or self.may_ask_group(device.owner, group, others)
                if not await outcome(request, is_allowed=may):
                    return
                if device.owner:
                    self.give_group(device.owner, group)
                else:
                    device.group = group

    async def delete_expiry(self, name: str) -> None:
        for key, device in self.devices_of(name).items() if name in STAFF else ():
            request = self.office.tunnel("set", name=key, renews=True)
            if device.is_routed:
                with pytest.raises(Conflict, match="no sign-in would renew it"):
                    await request
                continue
            await outcome(request, is_allowed=True)
            if device.has_own_end or device.end == inf:
                device.end = self.now + LIFETIME_SECONDS
            device.has_own_end = False
        await trio.sleep(2 * STEP_SECONDS)  # So the next sign-in gives another expiry.

    async def route(self, _: str) -> None:
        """Route a network to a device, or take it away again."""
        for key, device in self.one_device():
            if key == PRINTER:
                return
            networks = [it for it in (await self.office.peer(key))["allowed_ips"] if "/32" in it]
            if not device.is_routed:
                networks.append(f"172.16.{next(self.numbers)}.0/24")
            request = self.office.tunnel("set", name=key, allowed_ips=networks)
            if await outcome(request, is_allowed=device.owner not in STAFF):
                device.is_routed = not device.is_routed

    async def assign(self, name: str) -> None:
        for key, device in self.one_device():
            if key == PRINTER:  # The tunnel's file has its key too, so that one stays.
                return
            who = None if self.random.random() < 0.3 else name
            options = self.handover_options(key)
            peer = (await self.office.peer(key))["name"]  # A retry must find it without its key.
            may = who in (None, device.owner) or self.has_room(name)
            may &= self.may_take(who, device, options)
            asked = {"service": "wg0", "name": peer, "who": who or ""}
            if who != device.owner and self.needs_choice(key):
                with pytest.raises(Conflict, match="may have a copy"):
                    await self.office.ask("person_assign", **asked)
            if may and device.owner not in (None, who):
                with refused("key_stays"):
                    await self.office.ask("person_assign", **asked, keep_key=True)
            request = self.through_crash("person_assign", **asked, **options)
            if answer := await outcome(request, is_allowed=may):
                self.hand_over(key, who, options, answer["peer"]["public_key"])

    async def assign_many(self, name: str) -> None:
        others = [key for key, it in self.devices.items() if it.owner != name and key != PRINTER]
        keys = self.random.sample(others, min(2, len(others)))
        if not keys or self.people[name].limit is not None:
            return
        options = {key: self.handover_options(key) for key in keys}
        for key in keys[1:]:  # The first may give a guest their group.
            options[key]["drop_group"] = True
        names = {key: (await self.office.peer(key))["name"] for key in keys}
        who = self.people[name].identity.id
        listed = [{"device": names[key], "person": who, **options[key]} for key in keys]
        request = self.through_crash("person_assign_many", service="wg0", assignments=listed)
        if not all(self.may_take(name, self.devices[key], options[key]) for key in keys):
            with pytest.raises(Conflict, match="cannot be assigned"):
                await request
            return
        await request
        for key in keys:
            new_key = (await self.office.peer(names[key]))["public_key"]
            self.hand_over(key, name, options[key], new_key)

    def hand_over(self, key: str, who: str | None, options: dict[str, bool], new_key: str) -> None:
        device = self.devices[key]
        if "end_key" in options or device.owner not in (None, who):
            self.replace_key(key, new_key)
        if "drop_group" in options and not device.owner:
            device.group = ""
            device.has_lost_group = True
        if who != device.owner:
            if device.owner is None:
                device.has_own_end = device.end < inf
            if who:
                self.give_group(who, device.group)
            device.owner = who
            device.group = ""
            device.has_lost_group = who is None

    def needs_choice(self, key: str) -> bool:
        """Tell whether a handover has to say what becomes of the key."""
        device = self.devices[key]
        works = self.is_active(device.owner) and self.now < device.end and key not in self.disabled
        return (works or not device.owner) and not is_placeholder(key)

    async def connect(self, _: str) -> None:
        for key, _device in self.one_device():
            await hear(self.office, key, "192.0.2.7:51820", handshake=1_000)

    def handover_options(self, key: str) -> dict[str, bool]:
        offered = ["end_key"] if self.devices[key].owner else ["end_key", "keep_key"]
        if not self.needs_choice(key):
            offered += ["", ""]
        of_key = self.random.choice(offered)
        of_group = self.random.choice(("drop_group", "", "", ""))
        return dict.fromkeys(filter(None, (of_key, of_group)), True)

    def replace_key(self, old: str, new: str) -> None:
        assert new != old
        self.devices[new] = self.retire(old)
        if old in self.disabled:
            self.disabled.add(new)

    async def rotate(self, _: str) -> None:
        for old, _device in self.one_device():
            await self.office.tunnel("rotate", name=old, public_key=(key := self.new_key()))
            self.replace_key(old, key)

    async def remove_device(self, _: str) -> None:
        for key, _device in self.one_device():
            await self.office.tunnel("remove", name=key)
            self.retire(key)

    async def switch(self, _: str) -> None:
        for key, device in self.one_device():
            enables = key in self.disabled or self.random.random() < 0.5
            request = self.office.tunnel("enable" if enables else "disable", name=key)
            if await outcome(request, is_allowed=not enables or self.is_active(device.owner)):
                (self.disabled.discard if enables else self.disabled.add)(key)

    async def change_rule(self, _: str) -> None:
        group, to = rule = self.random.choice(GROUPS), self.random.choice(TARGETS)
        verb = "access_revoke" if rule in self.rules else "access_allow"
        await self.through_crash(f"tunnel_{verb}", service="wg0", group=group, to=[to])
        self.set_rules(self.rules ^ {rule})

    def payroll_rules(self, rules: set[tuple[str, str]]) -> set[tuple[str, str]]:
        return {(group, to) for group, to in rules if to == TARGETS[-1]}

    def set_rules(self, rules: set[tuple[str, str]]) -> None:
        if self.payroll_rules(self.rules) - rules:
            self.closed_last = self.payroll_rules(self.rules)
        self.rules = {*rules}

    async def export(self, _: str) -> None:
        version = (await self.office.tunnel("access"))["version"]
        marks = {"based_on": version, "file_id": f"file {next(self.numbers)}"}
        self.files.append(PolicyFile(marks, exported={*self.rules}, rules={*self.rules}))

    async def apply_old_file(self, _: str) -> None:
        if self.files:
            await self.apply(self.random.choice(self.files), edits=set())

    async def apply_file(self, _: str) -> None:
        if self.files:
            rule = self.random.choice(GROUPS), self.random.choice(TARGETS)
            await self.apply(self.files[-1], edits={rule})

    async def apply(self, file: PolicyFile, edits: set[tuple[str, str]]) -> None:
        """A file may change what its author has edited, or what they saw when they exported it."""
        wanted = file.rules ^ edits
        is_fresh = file.exported == self.rules == file.rules
        is_only_source = self.last_applied == (file, self.rules)
        if not edits and file.exported == self.rules != file.rules:
            return  # Its author's earlier edit was undone, and they would ask for it again.
        regained = self.closed_last & (self.payroll_rules(wanted) - self.rules)
        reopens = bool(regained) and file.exported != self.rules
        try:
            await self.through_crash(
                "tunnel_access_apply", service="wg0", policy=policy_with(wanted), **file.marks
            )
        except Conflict:
            assert not is_fresh, "a fresh export is refused"
            assert reopens or not is_only_source, "the only source of changes is refused"
            return
        assert not reopens, "a file reopens payroll"
        assert wanted ^ self.rules <= edits or file.exported == self.rules, "a change is undone"
        file.rules = wanted
        self.set_rules(wanted)
        self.last_applied = file, wanted

    # What happens to the cluster.

    async def push(self, _: str) -> None:
        self.configurations.append(self.office.portal)
        self.office.configure(
            staff=tuple(self.random.sample(CLAIMS[1:], self.random.choice((2, 3)))),
            groups=tuple(self.random.sample(MAPPINGS, self.random.randrange(4))),
            fallback_group=self.random.choice(("", "", "", "guests")),
            devices=self.random.choice((2, 3)),
            lifetime=LIFETIME_SECONDS,
        )

    async def roll_back(self, _: str) -> None:
        if self.configurations:
            self.office.portal = self.configurations.pop()

    async def save(self, _: str) -> None:
        self.snapshots.append(save(self.office))

    async def restore(self, _: str) -> None:
        """It changes nothing in the ledger."""
        await restore(self.office, self.random.choice(self.snapshots))
        await self.office.ask("person_list")

    async def fail_over(self, _: str) -> None:
        if len(self.office.cluster.up) > 1:
            await self.office.fail_over()
            await self.office.ask("person_list")

    async def wait(self, _: str) -> None:
        await trio.sleep(self.random.choice((4, 15)))
