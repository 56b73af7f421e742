"""The random company of `entitlement`, with real rounds at a provider that rotates and fails."""

from copy import deepcopy
from functools import partial
from math import inf

import trio

from tests.hub.actions.directory import Directory
from tests.hub.actions.entitlement import (
    LIFETIME_SECONDS,
    STAFF,
    STEP_SECONDS,
    Company,
    Device,
    Secret,
    outcome,
)
from tests.hub.actions.office import Office

GRACE_SECONDS = 6.0
FAULTS = ("", "", "", "", "failed", "lost", "refused", "refused")


class RecheckedCompany(Company):
    """The ledger follows docs/design/rechecks.md, and what the provider answered."""

    def __init__(self, office: Office, seed: int) -> None:
        super().__init__(office, seed)
        self.directory, sign_in = Directory(office), office.sign_in
        office.configure = partial(office.configure, recheck=3600.0, recheck_grace=GRACE_SECONDS)
        office.sign_in = lambda who, *it: sign_in(who, *it, refresh_token=self.directory.issue(who))
        self.grace_ends: dict[str, float] = {}
        self.unanswered, self.without_token = set(), set()
        self.held: dict[str, tuple[int, str]] = {}
        """The kind of each held loss, with the term of the leader that holds it."""

    @property
    def term(self) -> int:
        return self.office.cluster.up[self.office.cluster.leader].node.term

    def kind_of_loss(self, name: str) -> str:
        if not self.is_admitted(self.people[name].at_provider):
            return "not admitted"
        return "lesser group" if self.would_lose(name) else ""

    def hear_claims_only(self, name: str) -> None:
        who = self.people[name]
        openid = self.openid
        who.claims = who.at_provider & {*openid.staff, *openid.admins, *dict(openid.groups)}

    async def sign_in(self, name: str) -> None:
        if name not in STAFF or self.held.get(name) != (self.term, self.kind_of_loss(name)):
            await super().sign_in(name)
            return
        self.hear_claims_only(name)
        self.unanswered.discard(name)
        who = self.people[name]
        request = self.office.sign_in(name, "other", *sorted(who.at_provider))
        may = self.is_active(name) and self.is_admitted(who.claims)
        if visitor := await outcome(request, is_allowed=may):
            self.sign_ins.append(Secret(visitor, (name,)))
            for device in self.devices_of(name).values():
                if not (device.has_own_end or device.is_routed):
                    device.end = self.now + LIFETIME_SECONDS

    def hear_provider(self, name: str) -> None:
        super().hear_provider(name)
        self.held.pop(name, None)
        self.grace_ends.pop(name, None)
        self.unanswered.discard(name)
        self.without_token.discard(name)

    async def recheck(self, name: str) -> None:
        directory = self.directory
        directory.claims = {each: tuple(sorted(self.people[each].at_provider)) for each in STAFF}
        directory.fault = self.random.choice(FAULTS)
        self.start_lifetimes()
        if name == STAFF[0] and self.random.random() < 0.4 and self.has_device(name):
            await directory.lose_answer(name)
            self.unanswered.add(name)
            await self.fail_over(name)
        for end in sorted(self.grace_ends.values()):
            if abs(end - self.now) < 2 * STEP_SECONDS:
                await trio.sleep(4 * STEP_SECONDS)
        await directory.round()
        answers, warned = dict(directory.answers), await directory.warnings()
        for who in STAFF:
            if answers.get(who) == "vouched" and self.would_lose(who):
                answers[who] = "less"
                self.unanswered.discard(who)
        new = {who for who, said in answers.items() if said in ("refused", "less")}
        new -= self.unanswered
        are_many = sum(not self.people[who].is_refused for who in new) == len(STAFF)
        for who in STAFF:
            warning = self.hear(who, answers.get(who), are_many=are_many)
            if warning and self.is_active(who):
                assert self.people[who].identity.id in warned.get(warning, "")

    def start_lifetimes(self) -> None:
        for device in self.devices.values():
            follows = device.owner in STAFF and not (device.has_own_end or device.is_routed)
            if follows and device.end == inf:
                device.end = self.now + LIFETIME_SECONDS

    def would_lose(self, name: str) -> bool:
        """Tell whether the person's present claims take something away."""
        before = self.people[name]
        if not self.is_admitted(before.at_provider):
            return True
        after = self.people[name] = deepcopy(before)
        after.claims = after.at_provider
        self.regroup(name)
        self.people[name] = before
        old, new = (self.reach_of(Device(None, it.claimed_group)) for it in (before, after))
        return not before.is_refused and not old <= new

    def has_device(self, name: str) -> bool:
        return any(self.now < each.end for each in self.devices_of(name).values())

    def hear(self, name: str, said: str | None, *, are_many: bool) -> str:
        """Note one answer, and return the warning that must name the person."""
        self.held.pop(name, None)
        if said is None:
            assert name in self.without_token or not self.has_device(name), "somebody is not asked"
            self.without_token.add(name)
            return "no_token" * self.has_device(name)
        if said == "vouched":
            self.hear_provider(name)
            return ""
        if said == "lost":
            self.unanswered.add(name)
        if said in ("lost", "failed"):
            return "failed"
        who = self.people[name]
        end = self.grace_ends.setdefault(name, self.now + GRACE_SECONDS)
        if self.now < end and (are_many or name in self.unanswered) and not who.is_refused:
            if said == "less":
                self.hear_claims_only(name)
                self.held[name] = self.term, self.kind_of_loss(name)
            elif who.claims & {*self.openid.admins}:
                self.revoke(name, self.sign_ins)
            return "grace"
        if said == "less":
            super().hear_provider(name)
        else:
            who.is_refused = True
            self.revoke(name, self.sign_ins)
        return ""

    async def restore(self, name: str) -> None:
        """A deleted token comes back as it was saved, which the ledger does not know."""
        await super().restore(name)
        for who in sorted(self.without_token):
            await self.sign_in(who)
