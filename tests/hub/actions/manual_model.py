"""Who may reach what, according to the manual.

This model was written from docs/guides/people.md and the pages that it links to, without a look at
the source. Keep it so: when it disagrees with nefia, correct nefia or the manual first, and then
change the model to what the manual says. It imports nothing from nefia.

Each public method is something that an administrator, a visitor or the provider does. It raises
`Refused` if the manual forbids that. Times are seconds, and `now` is set from outside.
"""

from math import inf

from attrs import Factory, define, evolve, frozen

NEVER = inf
DAY = 86_400
ISSUER = "https://id.example.com"
RULES = {"office": "10.1.0.0/16", "contractors": "10.2.0.0/16", "guests": "10.3.0.0/16"}
"""The one target that each group may reach."""


class Refused(Exception):
    pass


def require(condition, rule: str) -> None:
    if not condition:
        raise Refused(rule)


@frozen
class OpenId:
    issuer: str = ISSUER
    admins: tuple[str, ...] = ("it",)
    staff: tuple[str, ...] = ("staff", "contractor")
    groups: tuple[tuple[str, str], ...] = (("contractor", "contractors"), ("staff", "office"))
    fallback_group: str = ""
    lifetime: float = 60.0
    devices: int = 3

    def admits(self, claims) -> bool:
        return any(claim in self.admins or claim in self.staff for claim in claims)

    def group_for(self, claims) -> str:
        """See "Groups from claims" in docs/design/identity.md."""
        for claim, group in self.groups:
            if claim in claims:
                return group
        if self.fallback_group:
            return self.fallback_group
        return "unmatched" if self.groups else ""


@define
class Person:
    issuer: str = ""
    """A guest has none."""
    group: str = ""
    end: float = NEVER
    device_limit: int | None = None
    is_suspended: bool = False
    is_refused: bool = False
    is_signed_in: bool = False
    claims: tuple[str, ...] = ()
    claimed_group: str = ""


@define
class Device:
    key: str
    person: str = ""
    group: str = ""
    """Only a machine has one."""
    end: float = NEVER
    is_end_set: bool = False
    """An administrator has set the expiry, perhaps to never."""
    is_routed: bool = False
    has_lost_group: bool = False


@frozen
class Link:
    """A device invitation, or a link for a new file if it has `old_key`."""

    person: str
    maker: str
    valid_until: float
    lasts: float | None = None
    old_key: str = ""


@frozen
class Access:
    target: str
    """One of `RULES`, "any" or "nothing"."""
    end: float


@define
class Model:
    now: float = 0.0
    openid: OpenId = OpenId()
    default: str = "any"
    people: dict[str, Person] = Factory(dict)
    devices: dict[str, Device] = Factory(dict)
    links: dict[str, Link] = Factory(dict)
    """By the name of their device."""
    disabled_keys: set[str] = Factory(set)
    revoked_keys: set[str] = Factory(set)

    # "The rules" in docs/guides/people.md

    def is_active(self, who: str) -> bool:
        if not who:
            return True
        person = self.people[who]
        return not person.is_suspended and not person.is_refused and self.now < person.end

    def access(self, device: Device) -> Access | None:
        """Return None for a device that does not connect."""
        end = min(device.end, self._person_of(device).end)
        if not self.is_active(device.person) or device.key in self.disabled_keys or end <= self.now:
            return None
        return Access(self._target(device), end)

    def _group(self, device: Device) -> str:
        person = self._person_of(device)
        return person.group or person.claimed_group if device.person else device.group

    def _target(self, device: Device) -> str:
        if group := self._group(device):
            return RULES.get(group, "nothing")
        if device.has_lost_group or self.default == "none":
            return "nothing"
        if self.default == "any":
            return "any"
        return RULES[self.default.removeprefix("group:")]

    def _person_of(self, device: Device) -> Person:
        return self.people[device.person] if device.person else Person()

    def _can_renew(self, device: Device) -> bool:
        return bool(self._person_of(device).issuer) and not device.is_routed

    def _renew(self, device: Device) -> None:
        if self._can_renew(device) and not device.is_end_set:
            device.end = self.now + self.openid.lifetime

    def _devices_of(self, who: str) -> dict[str, Device]:
        return {name: device for name, device in self.devices.items() if device.person == who}

    def _require_room(self, who: str, limit: float = inf) -> None:
        if self.people[who].device_limit is not None:
            limit = self.people[who].device_limit
        require(len(self._devices_of(who)) < limit, "the device limit refuses further devices")

    def _ask_group(self, who: str, group: str, name: str) -> None:
        """This is a --group for the device `name`, which is or becomes this person's."""
        person = self.people[who]
        if group in ("", person.group or person.claimed_group):
            return
        require(not (person.group or person.claimed_group), "the person has another group")
        require(not person.issuer, "only a guest gets a group by a device")
        require(self._has_only(who, name), "the guest has other devices")
        person.group = group

    def _has_only(self, who: str, name: str = "") -> bool:
        links = self.links.items()
        invited = {each for each, it in links if it.person == who and self.now < it.valid_until}
        return {*self._devices_of(who), *invited} <= {name}

    def _require_group(self, who: str) -> None:
        person = self.people[who]
        if person.issuer and self.openid.groups:
            require(person.group or person.claimed_group, "staff get no device before a group")

    def is_blank(self, who: str) -> bool:
        """Tell whether this is a guest with no setting and no device."""
        return self.people[who] == Person() and not self._devices_of(who)

    def deadlines(self) -> list[float]:
        ends = [each.end for each in (*self.people.values(), *self.devices.values())]
        return ends + [link.valid_until for link in self.links.values()]

    # People

    def add_person(self, who: str, issuer: str = "") -> None:
        self.people.setdefault(who, Person(issuer))

    def set_person_group(self, who: str, group: str) -> None:
        self.people[who].group = group

    def set_person_expiry(self, who: str, seconds: float) -> None:
        self.people[who].end = self.now + seconds

    def set_device_limit(self, who: str, limit: int | None) -> None:
        self.people[who].device_limit = limit

    def suspend(self, who: str) -> None:
        self.people[who].is_suspended = True
        self.people[who].is_signed_in = False
        for name, link in list(self.links.items()):
            if who in (link.person, link.maker):
                del self.links[name]

    def resume(self, who: str) -> None:
        self.people[who].is_suspended = False

    def remove_person(self, who: str) -> None:
        self.suspend(who)
        for name in self._devices_of(who):
            self.remove(name)

    # The provider

    def hear_provider(self, who: str, claims: tuple[str, ...]) -> None:
        """Note the claims of a recheck, or of an attempt to sign in."""
        if who not in self.people and self._is_anybody_left_behind():
            return
        if self.openid.admits(claims):
            self.add_person(who, self.openid.issuer)
            person = self.people[who]
            person.is_refused = False
            person.claims = claims
            person.claimed_group = self.openid.group_for(claims)
        elif who in self.people:
            self.people[who].is_refused = True
            self.people[who].is_signed_in = False

    def _is_anybody_left_behind(self) -> bool:
        """See "Change the provider" in docs/guides/portal-openid.md."""
        return any(
            each.is_suspended or each.group or each.end != NEVER or each.device_limit is not None
            for each in self.people.values()
            if each.issuer not in ("", self.openid.issuer)
        )

    def sign_in(self, who: str) -> None:
        require(who in self.people and self.is_active(who), "a sign-in needs an active person")
        self.people[who].is_signed_in = True
        for device in self._devices_of(who).values():
            self._renew(device)

    def map_claims(self, who: str) -> None:
        self.people[who].claimed_group = self.openid.group_for(self.people[who].claims)

    def add_own_device(self, who: str, name: str, key: str) -> None:
        self._require_self_service(who)
        self._require_room(who, self.openid.devices)
        keys = {device.key for device in self._devices_of(who).values()}
        require(not keys & self.disabled_keys, "whoever has a disabled device adds no other")
        self.people[who].claimed_group = self.openid.group_for(self.people[who].claims)
        self.devices[name] = Device(key, who)
        self._renew(self.devices[name])

    def rotate_own_device(self, who: str, name: str, key: str) -> None:
        self._require_own_device(who, name)
        self.rotate(name, key)

    def remove_own_device(self, who: str, name: str) -> None:
        self._require_own_device(who, name)
        self.remove(name)

    def _require_self_service(self, who: str) -> None:
        person = self.people[who]
        require(person.is_signed_in and self.is_active(who), "the sign-in has ended")
        require(person.issuer == self.openid.issuer, "the portal has another issuer")
        require(self.openid.admits(person.claims), "no claim is in the present admins or staff")

    def _require_own_device(self, who: str, name: str) -> None:
        self._require_self_service(who)
        if set(self.people[who].claims) & set(self.openid.admins):
            return
        device = self.devices[name]
        require(device.person == who, "staff manage only their own devices")
        require(device.key not in self.disabled_keys, "staff cannot change a disabled device")

    # Devices

    def add(self, name: str, key: str) -> None:
        require(name not in self.devices, "the name is taken")
        self.devices[name] = Device(key)

    def set_group(self, name: str, group: str) -> None:
        if who := self.devices[name].person:
            self._ask_group(who, group, name)
        else:
            self.devices[name].group = group

    def set_expiry(self, name: str, seconds: float) -> None:
        self.devices[name].end = self.now + seconds
        self.devices[name].is_end_set = True

    def delete_expiry(self, name: str) -> None:
        device = self.devices[name]
        if self._can_renew(device) and not device.is_end_set and device.end != NEVER:
            return  # It has a lifetime already.
        device.end = NEVER
        device.is_end_set = False
        self._renew(device)

    def renews(self, name: str) -> None:
        require(self._can_renew(self.devices[name]), "no sign-in renews this device")
        self.delete_expiry(name)

    def route(self, name: str, is_routed: bool) -> None:
        device = self.devices[name]
        require(not (is_routed and self._person_of(device).issuer), "staff get no router")
        device.is_routed = is_routed

    def assign(self, name: str, who: str, key: str, drops_group: bool = False) -> None:
        """`key` is the one that the device has afterwards."""
        device = self.devices[name]
        if device.person != who:
            require(not device.person or key != device.key, "it leaves a person with its key")
        if key != device.key:
            self.rotate(name, key)
        if device.person == who:
            if drops_group and not who:
                device.group = ""
                device.has_lost_group = True
            return
        if who:
            self._require_room(who)
            self._require_group(who)
            require(not (device.is_routed and self.people[who].issuer), "staff get no router")
            self._ask_group(who, "" if drops_group else device.group, name)
        if not device.person:
            device.is_end_set = device.end != NEVER
        device.person = who
        device.group = ""
        device.has_lost_group = not who
        self._end_link_for_new_file(name)

    def merge(self, guest: str, into: str) -> None:
        old = self.people[guest]
        new = self.people[into]
        require(not old.issuer and guest != into, "only a guest is merged, into somebody else")
        groups = {old.group, new.group or new.claimed_group}
        is_unused = self._has_only(into if old.group else guest)
        require(len(groups) == 1 or ("" in groups and is_unused), "the groups differ")
        for device in self._devices_of(guest).values():
            require(not (device.is_routed and new.issuer), "staff get no router")
            device.person = into
        if not new.claimed_group:
            new.group = new.group or old.group
        new.end = min(old.end, new.end)
        limits = {old.device_limit, new.device_limit} - {None}
        new.device_limit = min(limits, default=None)
        for name, link in self.links.items():
            person, maker = (into if it == guest else it for it in (link.person, link.maker))
            self.links[name] = evolve(link, person=person, maker=maker)
        if old.is_suspended or new.is_suspended:
            self.suspend(into)
        self.people[guest] = Person()

    def disable(self, name: str) -> None:
        self.disabled_keys.add(self.devices[name].key)

    def enable(self, name: str) -> None:
        self.disabled_keys.discard(self.devices[name].key)

    def rotate(self, name: str, key: str) -> None:
        device = self.devices[name]
        if device.key in self.disabled_keys:
            self.disabled_keys.add(key)
        self.revoked_keys.add(device.key)
        device.key = key
        self._end_link_for_new_file(name)

    def remove(self, name: str) -> None:
        self.revoked_keys.add(self.devices.pop(name).key)
        self._end_link_for_new_file(name)

    # Invitations, and links for a new file

    def invite(
        self, name: str, who: str, maker: str, valid: float, group: str, lasts: float | None
    ) -> None:
        require(name not in self.devices, "the name is taken")
        if not who:
            who = name
            self.add_person(who)
        self._require_group(who)
        self._ask_group(who, group, name)
        self.links[name] = Link(who, maker, self.now + valid, lasts)

    def reissue(self, name: str, maker: str, valid: float) -> None:
        device = self.devices[name]
        require(not device.is_routed, "a device with routed networks gets no link")
        require(self.is_active(device.person), "the device of an inactive person gets no link")
        self.links[name] = Link(device.person, maker, self.now + valid, old_key=device.key)

    def use_link(self, name: str, key: str) -> None:
        require(name in self.links, "the link has ended")
        link = self.links.pop(name)
        require(self.now < link.valid_until, "the link has expired")
        require(self.is_active(link.person), "the link's person is not active")
        require(self.is_active(link.maker), "the link's administrator is not active")
        if link.old_key:
            require(not self.devices[name].is_routed, "a device with routed networks gets no file")
            self.rotate(name, key)
            return
        require(name not in self.devices, "the name is taken")
        self._require_room(link.person)
        self.devices[name] = Device(key, link.person)
        if link.lasts is None:
            self._renew(self.devices[name])
        else:
            self.set_expiry(name, link.lasts)

    def _end_link_for_new_file(self, name: str) -> None:
        if name in self.links and self.links[name].old_key:
            del self.links[name]
