"""The pages that give a list of devices to people: the list, and its preview."""

from __future__ import annotations

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import assignments as api
from nefia.base.errors import Conflict, InvalidArgument
from nefia.config.tunnel import assignment_list
from nefia.portal import gains, words
from nefia.portal.site import Form
from nefia.portal.visit import Visit


async def assign_many(visit: Visit) -> Response:
    waiting = await visit.site.ask(api.PortalUnassigned(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            return await _take(visit, is_confirmed=step == "assign")
    form = visit.form or Form(list=assignment_list.write(waiting.suggestions))
    most = api.MAX_ASSIGNMENTS
    return visit.page("assign_many", form=form, wrong=wrong, waiting=waiting.count, most=most)


async def _take(visit: Visit, *, is_confirmed: bool) -> Response:
    try:
        listed = assignment_list.read(visit.form["list"])
    except InvalidArgument as error:
        raise words.Invalid("list", error.message) from None
    # The first dry run finds the devices that leave a person, and the second has their options.
    keeping = await visit.site.ask(api.PortalAssignMany(visit.secret, listed, dry_run=True))
    rows = [*enumerate(zip(listed, keeping.results, strict=True))]
    listed = tuple([_with_options(visit, row, *pair, is_confirmed) for row, pair in rows])
    preview = keeping
    if any(each.drop_group or each.end_key for each in listed):
        preview = await visit.site.ask(api.PortalAssignMany(visit.secret, listed, dry_run=True))
    if is_confirmed and not gains.needs_answer(visit, preview.regroupings):
        try:
            done = await visit.site.ask(api.PortalAssignMany(visit.secret, listed))
        except Conflict as error:
            if error.changed:
                raise
            # Something has changed since the preview, which a new one shows.
        else:
            notice = f"The list of {words.count(len(listed), 'device')} is assigned."
            warnings = gains.warnings(done.regroupings)
            if ended := sum(each.end_key for each in listed):
                warnings.append(f"Send a new file for {words.count(ended, 'device')}.")
            return visit.done("/people", notice, in_effect=done.in_effect, warnings=warnings)
    return visit.page(
        "assignments",
        preview=preview,
        listed=listed,
        keeping=keeping.results,
        digest=gains.digest_of(preview.regroupings),
    )


def _with_options(
    visit: Visit, row: int, asked: api.Assignment, result: api.AssignmentResult, has_answer: bool
) -> api.Assignment:
    """Add the row's checkboxes. At first, both are ticked for somebody who is not active."""
    handover = result.handover
    if handover is None or handover.former_person is None:
        return asked
    drops_group = not handover.is_former_active
    ends_key = not handover.is_former_active
    if has_answer:
        drops_group = bool(visit.form[f"drop_group_{row}"])
        ends_key = bool(visit.form[f"end_key_{row}"])
    return replace(
        asked,
        drop_group=drops_group and handover.own_group is not None,
        end_key=ends_key and handover.keeps_key,
    )
