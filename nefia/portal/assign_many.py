"""The pages that give a list of devices to people: the list, and its preview."""

from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import assignments as api
from nefia.api.hub.tunnels import Handover
from nefia.base.errors import Conflict, InvalidArgument
from nefia.config.tunnel import assignment_list
from nefia.portal import gains, words
from nefia.portal.site import Form
from nefia.portal.visit import Visit


async def assign_many(visit: Visit) -> Response:
    waiting = await visit.site.ask(api.PortalUnassigned(visit.secret))
    with words.mistakes() as wrong:
        if step := visit.form["step"]:
            return await _take(visit, assigns=step == "assign")
    form = visit.form or Form(list=assignment_list.write(waiting.suggestions))
    most = api.MAX_ASSIGNMENTS
    return visit.page("assign_many", form=form, wrong=wrong, waiting=waiting.count, most=most)


async def _take(visit: Visit, *, assigns: bool) -> Response:
    """Show the preview. With `assigns`, assign the list instead, if the preview still holds."""
    try:
        listed = assignment_list.read(visit.form["list"])
    except InvalidArgument as error:
        raise words.Invalid("list", error.message) from None
    # The first dry run finds the devices that leave a person, and the second has their options.
    with_keys = tuple(replace(each, keep_key=True) for each in listed)
    keeping = await visit.site.ask(api.PortalAssignMany(visit.secret, with_keys, dry_run=True))
    leavers = gains.leavers_among(each.handover for each in keeping.results)
    has_answer = assigns and visit.form["leavers"] == leavers
    in_use = [it.device for it in keeping.results if it.handover and _asks_once(it.handover)]
    with_options = tuple(
        _with_options(visit, row, asked, keeping.results[row].handover, has_answer=has_answer)
        for row, asked in enumerate(listed)
    )
    preview = keeping
    if with_options != listed:
        listed = with_options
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
    return visit.page(
        "assignments",
        preview=preview,
        listed=listed,
        keeping=keeping.results,
        leavers=leavers,
        in_use=in_use,
        digest=gains.digest_of(preview.regroupings),
    )


def _asks_once(handover: Handover) -> bool:
    """An import leaves hundreds of such devices, so they share one question without a default."""
    return handover.has_unknown_user and handover.keeps_key


def _with_options(
    visit: Visit, row: int, asked: api.Assignment, handover: Handover | None, *, has_answer: bool
) -> api.Assignment:
    """Add the row's checkboxes. At first the key ends, and a leaver's device loses its group."""
    if handover is None or not handover.has_former_user:
        return asked
    if handover.has_unknown_user:
        ends_key = has_answer and visit.form["in_use"] == "end"
        return replace(asked, end_key=ends_key, keep_key=not ends_key)
    drops_group = handover.leaves_inactive_person
    ends_key = True
    if has_answer:
        drops_group = bool(visit.form[f"drop_group_{row}"])
        ends_key = bool(visit.form[f"end_key_{row}"])
    return replace(
        asked,
        drop_group=drops_group and handover.own_group is not None,
        end_key=ends_key and handover.keeps_key,
        keep_key=not ends_key,
    )
