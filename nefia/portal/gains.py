"""Asks an administrator before a change opens an address that the access policy guards.

A handler first gets the effects of a dry run. If they have a guarded gain, `question` returns a
page that shows it. That page sends the same form again, with a digest of what it has shown. The
handler repeats the dry run, so a gain that has appeared meanwhile leads to a new question.
"""

import json
from collections.abc import Iterable, Sequence
from hashlib import sha256

from starlette.responses import Response

from nefia.api.hub.access import case_advice
from nefia.api.hub.access_answers import UNCHECKED, Regrouping
from nefia.api.hub.groups import PortalNewcomers
from nefia.api.hub.tunnels import Handover
from nefia.base.text import listed
from nefia.portal.visit import Visit

OWN_FIELDS = ("csrf", "form_id", "confirmed")
"""The fields that a page with a question does not take over from the form before it."""


def digest_of(regroupings: Iterable[Regrouping]) -> str:
    """Identify the guarded gains. It is never empty, so that it also marks a confirmed form."""
    openings = sorted(opening for each in regroupings for opening in each.openings)
    return sha256("\n".join(openings).encode()).hexdigest()


def leavers_among(handovers: Iterable[Handover | None], shown: Sequence[object]) -> str:
    """Identify whom each of these devices leaves, and what else the preview has `shown` of them.

    An answer counts only while that stays so.
    """
    left = [(it.former_person, it.may_be_in_use) if it else None for it in handovers]
    return sha256(json.dumps([left, shown]).encode()).hexdigest()


def is_confirmed(visit: Visit, regroupings: Iterable[Regrouping]) -> bool:
    return visit.form["confirmed"] == digest_of(regroupings)


def needs_answer(visit: Visit, regroupings: Sequence[Regrouping]) -> bool:
    """Tell whether there are guarded gains that the submitted form does not confirm."""
    return any(each.openings for each in regroupings) and not is_confirmed(visit, regroupings)


async def question(visit: Visit, regroupings: Sequence[Regrouping], back: str) -> Response | None:
    """Return the page that asks, or None if nothing guarded is gained or it is confirmed."""
    if not needs_answer(visit, regroupings) or await visit.is_repeat():
        return None
    return await page(visit, f"Open {_places(regroupings) or UNCHECKED}?", regroupings, back)


async def page(visit: Visit, title: str, regroupings: Sequence[Regrouping], back: str) -> Response:
    return await visit.page(
        "gains",
        title=title,
        regroupings=regroupings,
        fields={name: it for name, it in visit.form.items() if name not in OWN_FIELDS},
        digest=digest_of(regroupings),
        back=back,
    )


async def of_newcomers(visit: Visit, groups: dict[str, str]) -> Sequence[Regrouping]:
    """Return what new devices would gain. `groups` has the group for each device's name."""
    asked = PortalNewcomers(visit.secret, groups)
    return (await visit.site.ask(asked)).regroupings


def warnings(regroupings: Sequence[Regrouping]) -> list[str]:
    """Return short sentences for the notice after a change."""
    said = [case_advice(it.group or "", it.similar_group) for it in regroupings if it.similar_group]
    if any(each.why_incomplete for each in regroupings):
        said.insert(0, f"This may have opened {UNCHECKED}.")
    if places := _places(regroupings):
        said.insert(0, f"This has opened {places}.")
    return [*dict.fromkeys(said)]


def _places(regroupings: Iterable[Regrouping]) -> str:
    return listed([*dict.fromkeys(gain.place for each in regroupings for gain in each.guarded)])
