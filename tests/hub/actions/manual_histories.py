"""Random histories for the manual's model, and the shortening of one that fails."""

import time
from collections.abc import Iterable, Iterator
from itertools import count
from random import Random

import pytest
import trio

from nefia.hub.hubs import Hubs
from nefia.node.node import Node
from tests.hub.actions.manual_driver import Disagreement, Driver, IsolatedOffice
from tests.hub.actions.manual_model import DAY, NEVER, RULES

Step = tuple[str, dict]

CLAIMS = (("staff",), ("staff",), ("contractor",), ("staff", "contractor"), ("it",), ("other",))
PUSHES = (
    {"groups": ()},
    {"groups": ()},
    {"groups": (("staff", "office"),)},
    {"groups": (("staff", "guests"), ("contractor", "contractors"))},
    {"groups": (), "fallback_group": "guests"},
    {"staff": ("staff",)},
    {"staff": ("staff", "contractor", "other")},
    {"lifetime": 600.0},
    {"issuer": "https://new.example.com"},
)


class Run:
    """One history on a new cluster."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.monkeypatch = monkeypatch
        self.steps: list[Step] = []
        self.accepted: list[str] = []
        self.driver: Driver

    async def play(self, steps: Iterable[Step]) -> Disagreement | None:
        async with trio.open_nursery() as nursery:
            office = IsolatedOffice(nursery)
            # The portal reads the real date, so the cluster has to agree with it.
            epoch = int(time.time())
            self.monkeypatch.setattr(Node, "wall_offset_ms", lambda _: epoch * 1000)
            self.monkeypatch.setattr(Hubs, "tunnels", lambda hubs: office.tunnels_of(hubs.node))
            self.driver = Driver(office, epoch)
            await self.driver.start()
            try:
                for kind, params in steps:
                    self.steps.append((kind, params))
                    if await self.driver.step(kind, **params):
                        self.accepted.append(kind)
            except Disagreement as disagreement:
                return disagreement
            finally:
                nursery.cancel_scope.cancel()
        return None

    def random_steps(self, seed: int, length: int) -> Iterator[Step]:
        random = Random(seed)
        # Each history leaves some kinds of step out, so that the others meet more often.
        left_out = {kind for _, kind, _ in self._choices(random, "") if random.random() < 0.25}
        left_out -= {"add", "use", "sign_in", "save", "resume"}
        for number in count():
            if len(self.steps) == length:
                return
            choices = [
                (weight, (kind, params))
                for weight, kind, params in self._choices(random, f"d{number}")
                if kind not in left_out and params.get("device") != ""
            ]
            weights, steps = zip(*choices, strict=True)
            yield random.choices(steps, weights)[0]

    def _choices(self, random: Random, name: str) -> list[tuple[float, str, dict]]:
        """Return each kind of step with its weight, and with parameters that are likely to work."""
        model = self.driver.model

        def one(options):
            return random.choice([*options] or [""])

        def some(**options) -> dict:
            chosen = random.sample(sorted(options), random.choice((1, 1, 2)))
            return {option: one(options[option]) for option in chosen}

        def perhaps(**options) -> dict:
            return some(**options) if random.random() < 0.6 else {}

        groups = ("", "", *RULES)
        expiries = (NEVER, NEVER, 20, 100, 3600)
        days = (NEVER, NEVER, 3, 9)
        owners = [device.person for device in model.devices.values() if device.person]
        who = {"who": one([*model.people, *owners, *owners, "ann", "ann", "gina"])}
        device = {"device": one(model.devices)}
        staff = {"who": one(self.driver.sign_ins) or "ann"}
        suspended = [each for each, person in model.people.items() if person.is_suspended]
        new = {"name": name}
        open_invitations = [each for each, link in model.links.items() if not link.old_key]
        invited = {"name": one([name, name, name, *open_invitations])}
        form = perhaps(group=groups, days=days, lasts=(1, 7))
        claims = {"claims": one(CLAIMS)}
        handover = {"keeps": one((True, False)), "drops": one((True, False, False))}
        guests = [each for each, person in model.people.items() if not person.issuer]
        slot = {"slot": one((1, 2))}
        room = 1 if len(model.devices) < 3 else 0.15
        return [
            (4 * room, "add", new | perhaps(group=RULES, expires=expiries)),
            (4 * room * len(self.driver.sign_ins), "add_own", staff | new),
            (3 * room, "invite", invited | who | perhaps(group=RULES, expires=expiries)),
            (2 * room, "invite", invited | {"valid": one((20, DAY))}),
            (1 + 2 * room, "invite_form", invited | who | form),
            (2 * room, "invite_new_form", new | {"guest": f"guest-{name}"} | form),
            (6 * len(model.links), "use", {"link": one(model.links)}),
            (1.5, "use", {"link": one(list(self.driver.links)[-2:])}),
            (4, "set", device | some(group=groups, expires=expiries)),
            (3, "device_form", device | some(group=groups, days=days)),
            (1.5, "renews", device),
            (3, "route", device | {"is_routed": one((True, False))}),
            (5, "assign", device | who | handover),
            (2, "assign", device | {"who": ""} | handover),
            (1.5, "assign_many", device | who | handover),
            (1.5, "merge", {"who": one(guests), "into": who["who"]}),
            (1.5, "assign_form", device | one((who, who, {"who": ""}))),
            (0.7, "disable", device),
            (1.5, "enable", device),
            (1, "rotate", device),
            (0.3, "remove", device),
            (1, "rotate_own", staff | device),
            (0.3, "remove_own", staff | device),
            (1.5, "reissue", device | {"lost": one((True, False))}),
            (1, "reissue_form", device),
            (5, "set_person", who | some(group=groups, expires=expiries)),
            (2, "person_form", who | some(group=groups, days=days)),
            (0.7, "limit", who | {"limit": one((None, 1, 2))}),
            (1.2, "suspend", who),
            (5 * len(suspended), "resume", {"who": one(suspended)}),
            (0.2, "remove_person", who),
            (7, "sign_in", {"subject": one(("ann", "ann", "bob"))} | claims),
            (2, "recheck", staff | claims),
            (2.5, "push", one(PUSHES)),
            (1.5, "roll_back", {}),
            (0.4, "default", {"default": one(("any", "none", "group:guests"))}),
            (1.5, "wait", {"seconds": one((10, 22, 35))}),
            (1.5, "save", slot),
            (1.5 * len(self.driver.snapshots), "restore", {"slot": one(self.driver.snapshots)}),
        ]


async def shorten(steps: list[Step], kind: str, monkeypatch: pytest.MonkeyPatch) -> list[Step]:
    """Leave out each step without which there is still a disagreement of this kind."""
    size = len(steps) // 3 or 1
    while size:
        start = 0
        while start < len(steps) - 1:
            run = Run(monkeypatch)
            found = await run.play(steps[:start] + steps[start:-1][size:] + steps[-1:])
            if found and found.kind == kind:
                steps = run.steps
            else:
                start += size
        size //= 2
    return steps


def describe(steps: list[Step]) -> str:
    return "\n".join(f"  {kind} {params}" for kind, params in steps)
