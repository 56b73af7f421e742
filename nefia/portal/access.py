"""The pages that show the access rules, say who reaches a target, and change the rules.

A form is sent twice. The first answer shows the effect, and carries the form's fields on with the
digest of that preview. The daemon makes the change only while that digest still fits.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Any

from msgspec import DecodeError, json
from msgspec.structs import replace
from starlette.responses import Response

from nefia.api.hub import access as api
from nefia.api.hub.access_entries import RuleEntry, entries_of
from nefia.api.hub.access_policy import Policy, WrittenRule
from nefia.api.hub.audit import PolicyEdit, PortalAccess, PortalAccessWho, PortalChangeAccess
from nefia.api.hub.portal import refusal
from nefia.base.errors import InvalidArgument
from nefia.config.tunnel.peer_names import as_stored
from nefia.portal import gains, words
from nefia.portal.site import Form
from nefia.portal.visit import PAGE_ROWS, Visit

_STEP_FIELDS = (*gains.OWN_FIELDS, "back")


async def overview(visit: Visit) -> Response:
    access = await visit.site.ask(PortalAccess(visit.secret))
    entries = defaultdict(list)
    for each in entries_of(access.policy.rules):
        entries[each.group].append(each)
    return await visit.page("access", access=access, policy=access.policy, entries=entries)


async def who(visit: Visit) -> Response:
    if not visit.me.is_admin:
        raise refusal("not_allowed")
    form = Form(to=visit.query("to"), ports=visit.query("ports"))
    with words.mistakes() as wrong:
        if form["to"]:
            to = _value(form, "to", api.checked_question)
            ports = _values(form, "ports", api.checked_ports)
            asked = PortalAccessWho(visit.secret, to, ports, PAGE_ROWS, visit.cursor)
            found = await visit.site.ask(asked)
            return await visit.page(
                "access_who", form=form, found=found, pages=visit.pages(found.cursor)
            )
    return await visit.page("access_who", form=form, found=None, wrong=wrong)


async def rule(visit: Visit) -> Response:
    """Add an entry, or change or remove the entry that has the rule in the address."""
    named = WrittenRule(
        group=visit.query("group"),
        to=visit.query("to"),
        ports=visit.query("ports"),
        excluded=_split(visit.query("except")),
        comment=visit.query("comment"),
    )

    def stored(policy: Policy) -> Form:
        old = _entry_with(named, policy)
        if old is None:
            return Form()
        fields = {
            "group": old.group,
            "to": words.places(old.to),
            "except": words.places(old.excluded),
            "ports": old.ports_in_order,
            "comment": old.comment,
        }
        return Form(fields)

    def edit(form: Form, policy: Policy) -> PolicyEdit:
        old = _entry_with(named, policy)
        removed = old.rules if old else ()
        if form["remove"]:
            return PolicyEdit(remove=removed)
        return PolicyEdit(remove=removed, allow=_entry_in(form).rules, default=form["default"])

    return await _editor(visit, "access_rule", stored, edit)


def _entry_with(named: WrittenRule, policy: Policy) -> RuleEntry | None:
    """Somebody may have changed the rule's exceptions or its comment since the link was made.

    The preview then shows what the change does to the present entry, before anything is confirmed.
    """
    similar = [
        entry
        for entry in entries_of(policy.rules)
        if entry.group == named.group
        and api.in_short(named.to) in map(api.in_short, entry.to)
        and named.ports in (entry.ports or ("",))
    ]
    same = [it for it in similar if (it.excluded, it.comment) == (named.excluded, named.comment)]
    return next(iter(same or similar), None)


def _entry_in(form: Form) -> RuleEntry:
    try:
        comment = api.checked_comment(form["comment"])
    except InvalidArgument as error:
        raise words.Invalid("comment", words.in_full(error)) from None
    entry = RuleEntry(
        group=_value(form, "group", api.checked_group),
        to=_values(form, "to", api.checked_target, is_required=True),
        excluded=_values(form, "except", api.checked_exception),
        ports=_values(form, "ports", api.checked_ports),
        comment=comment,
    )
    if len(entry.to) * len(entry.ports) > api.MAX_GROUP_RULES:
        limit = f"A group may have {api.MAX_GROUP_RULES} rules, one for each target and port."
        raise words.Invalid("to", limit)
    return entry


async def name(visit: Visit) -> Response:
    old = visit.query("name")

    def stored(policy: Policy) -> Form:
        return Form(networks=words.places(policy.names.get(old, ())))

    def edit(form: Form, policy: Policy) -> PolicyEdit:
        if form["remove"]:
            return PolicyEdit(names={old: ()})
        chosen = old or _value(form, "name", api.checked_name)
        if not old and not form["confirmed"] and as_stored(chosen) in policy.names:
            raise words.Invalid("name", "This name exists. Choose another, or change it on Access.")
        networks = _values(form, "networks", api.checked_network, is_required=True)
        return PolicyEdit(names={chosen: networks})

    return await _editor(visit, "access_name", stored, edit, old=old)


async def includes(visit: Visit) -> Response:
    old = visit.query("group")

    def stored(policy: Policy) -> Form:
        return Form(group=old, included=", ".join(policy.includes.get(old, ())))

    def edit(form: Form, policy: Policy) -> PolicyEdit:
        group = as_stored(_value(form, "group", api.checked_group))
        included = _values(form, "included", api.checked_group, is_required=group != old)
        if group != old:  # The form has not shown what this group includes already.
            included += policy.includes.get(group, ())
        return PolicyEdit(includes={group: included})

    return await _editor(visit, "access_includes", stored, edit, old=old)


async def default(visit: Visit) -> Response:
    def stored(policy: Policy) -> Form:
        return Form(default=policy.default)

    def edit(form: Form, _: Policy) -> PolicyEdit:
        return PolicyEdit(default=form["default"])

    return await _editor(visit, "access_default", stored, edit)


async def _editor(
    visit: Visit,
    template: str,
    stored: Callable[[Policy], Form],
    edit: Callable[[Form, Policy], PolicyEdit],
    **values: Any,
) -> Response:
    """`stored` gives the form's first values, and `edit` the change that a sent form asks for."""
    access = await visit.site.ask(PortalAccess(visit.secret))
    if not access.is_editable:
        raise refusal("editing_off")
    with words.mistakes() as wrong:
        if visit.submitted and not visit.form["back"]:
            return await _preview_or_change(visit, edit(visit.form, access.policy))
    form = visit.form if visit.submitted and not visit.form["remove"] else stored(access.policy)
    groups = await visit.groups()
    return await visit.page(
        template, form=form, wrong=wrong, policy=access.policy, groups=groups, **values
    )


async def _preview_or_change(visit: Visit, edit: PolicyEdit) -> Response:
    """The field `also` has the missing rules that a preview has offered, and that were accepted."""
    also = _accepted_rules(visit.form)
    if len(edit.allow) + len(also) > api.MAX_GROUP_RULES:
        raise words.Invalid("", f"One change may add {api.MAX_GROUP_RULES} rules.")
    edit = replace(edit, allow=(*edit.allow, *also))
    preview = await visit.site.ask(PortalChangeAccess(visit.secret, edit, visit.form["confirmed"]))
    if preview.changed:
        return visit.done("/access", "The access rules were changed.", in_effect=preview.in_effect)
    fields = {key: value for key, value in visit.form.items() if key not in _STEP_FIELDS}
    offers = [
        (advice, fields | {"also": json.encode([*also, *advice.rules]).decode()})
        for advice in preview.effect.caused or ()
    ]
    return await visit.page("access_preview", preview=preview, fields=fields, offers=offers)


# The fields. Each raises Invalid.


def _accepted_rules(form: Form) -> tuple[WrittenRule, ...]:
    try:
        return json.decode(form["also"] or "[]", type=tuple[WrittenRule, ...])
    except DecodeError:
        raise words.Invalid("", "That page was damaged, so nothing was changed.") from None


def _split(text: str) -> tuple[str, ...]:
    return tuple(text.replace(",", " ").split())


def _values(
    form: Form, field: str, check: Callable[[str], str], *, is_required: bool = False
) -> tuple[str, ...]:
    typed = _split(form[field])
    if is_required and not typed:
        raise words.Invalid(field, "Fill in this field.")
    if len(typed) > api.MAX_GROUP_RULES:
        raise words.Invalid(field, f"Enter at most {api.MAX_GROUP_RULES}.")
    try:
        return tuple(map(check, typed))
    except InvalidArgument as error:
        raise words.Invalid(field, words.in_full(error)) from None


def _value(form: Form, field: str, check: Callable[[str], str]) -> str:
    first, *more = _values(form, field, check, is_required=True)
    if more:
        raise words.Invalid(field, "Enter only one, without spaces or commas.")
    return first
