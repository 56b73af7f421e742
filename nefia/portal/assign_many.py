"""The pages that give a list of devices to people: the list, its names, and its preview."""

from collections.abc import Sequence

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import assignments as api
from nefia.base.errors import Conflict, InvalidArgument
from nefia.config.tunnel import assignment_list
from nefia.portal import gains, words
from nefia.portal.site import Form
from nefia.portal.visit import Visit

NEW_PERSON = "+"
"""The answer that a name is none of the known people's. Any other answer is an id."""


async def assign_many(visit: Visit) -> Response:
    waiting = await visit.site.ask(api.PortalUnassigned(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            return await _take(visit, assigns=step == "assign")
    form = visit.form or Form(list=assignment_list.write(waiting.suggestions))
    most = api.MAX_ASSIGNMENTS
    return await visit.page("assign_many", form=form, wrong=wrong, waiting=waiting.count, most=most)


async def _take(visit: Visit, *, assigns: bool) -> Response:
    """Show the preview. With `assigns`, assign the list instead, if the preview still holds."""
    try:
        listed, ignored = assignment_list.read(visit.form["list"])
    except InvalidArgument as error:
        raise words.Invalid("list", error.message) from None
    fields = _fields_by_name(listed)
    answers = {field: visit.form[field] for field in fields.values() if visit.form[field]}
    listed = tuple(_as_answered(each, visit.form[fields[each.person]]) for each in listed)
    # The first dry run finds the machines, and the second has the options for them.
    ending = tuple(replace(each, end_key=True) for each in listed)
    first = await visit.site.ask(api.PortalAssignMany(visit.secret, ending, dry_run=True))
    questions = {
        asked.person: result.choices
        for asked, result in zip(listed, first.results, strict=True)
        if result.choices and asked.person in fields
    }
    if questions and not (assigns and await visit.is_repeat()):
        return await visit.page(
            "assign_whom", questions=questions, fields=fields, answers=answers, new=NEW_PERSON
        )
    shown = [(it.public_key, it.person_id, it.after and it.after.group) for it in first.results]
    leavers = gains.leavers_among([each.handover for each in first.results], shown)
    has_answer = assigns and visit.form["leavers"] == leavers
    in_use = [it.public_key for it in first.results if it.handover and it.handover.needs_choice]
    keeps = not (has_answer and visit.form["in_use"] == "end")
    rows = zip(listed, first.results, strict=True)
    listed = tuple(_with_options(_as_shown(asked, it), it, keeps=keeps) for asked, it in rows)
    preview = await visit.site.ask(api.PortalAssignMany(visit.secret, listed, dry_run=True))
    is_decided = has_answer and (not in_use or visit.form["in_use"] in ("keep", "end"))
    is_confirmed = is_decided and not gains.needs_answer(visit, preview.regroupings)
    if is_confirmed or (assigns and await visit.is_repeat()):
        try:
            done = await visit.change(api.PortalAssignMany(visit.secret, listed))
        except Conflict as error:
            if error.changed:
                raise
            # Something has changed since the preview, which a new one shows.
        else:
            notice = f"The list of {words.count(len(listed), 'device')} is assigned."
            warnings = gains.warnings(done.regroupings)
            if ended := sum(not it.handover.keeps_key for it in done.results if it.handover):
                warnings.append(f"Send a new file for {words.count(ended, 'device')}.")
            return visit.done("/people", notice, in_effect=done.in_effect, warnings=warnings)
    return await visit.page(
        "assignments",
        preview=preview,
        ignored=ignored,
        answers=answers,
        leavers=leavers,
        in_use=in_use,
        digest=gains.digest_of(preview.regroupings),
    )


def _fields_by_name(listed: Sequence[api.Assignment]) -> dict[str, str]:
    """Return the form's field for each name of the list. It has the answer to who that is."""
    names = dict.fromkeys(each.person for each in listed)
    return {name: f"who_{number}" for number, name in enumerate(names)}


def _as_answered(asked: api.Assignment, answer: str) -> api.Assignment:
    if answer == NEW_PERSON:
        return replace(asked, is_namesake=True)
    return replace(asked, person=answer or asked.person)


def _as_shown(asked: api.Assignment, result: api.AssignmentResult) -> api.Assignment:
    """Name the device and the person of the preview, since a name may pass on before the change."""
    if result.problem or not (result.public_key and result.person_id):
        return asked
    person = asked.person if result.is_new_person else result.person_id
    return replace(asked, device=result.public_key, person=person)


def _with_options(
    asked: api.Assignment, result: api.AssignmentResult, *, keeps: bool
) -> api.Assignment:
    """An import leaves hundreds of machines, so they share one answer about their keys.

    A machine that is refused with its group is tried without it. The preview shows the change.
    """
    if result.handover is None:
        return asked
    if result.handover.former_person:
        return replace(asked, end_key=True)
    ends_key = result.handover.needs_choice and not keeps
    return replace(asked, end_key=ends_key, keep_key=not ends_key, drop_group=bool(result.problem))
