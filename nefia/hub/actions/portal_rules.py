"""Lets the portal's administrators change the access policy, once they have seen the effect."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from functools import partial

from msgspec.structs import replace

from nefia.api.hub.audit import AccessPreview, PolicyEdit, PortalChangeAccess
from nefia.api.hub.portal import refusal
from nefia.base.errors import Conflict, InvalidArgument, NotFound, Permission, TooLarge
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.access import edits
from nefia.hub.actions.name_servers import survey_of
from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.actions.visit import Visit
from nefia.state.commands import SetAccess
from nefia.state.records import AccessPolicy, AccessRule


async def change(rules: RuleAdmin, visit: Visit, request: PortalChangeAccess) -> AccessPreview:
    if not visit.portal.edit_access:
        raise refusal("editing_off")
    async with visit.hubs.changing_policy:
        survey = await survey_of(visit.hubs, visit.grant.service)
        # The second half of a preview's digest is that of the policy after the change.
        is_repeat = request.confirmed.endswith(survey.directory.policy.digest)
        edit = PolicyEdit() if is_repeat else request.edit
        with shown_to_visitor():
            added = await visit.hubs.in_thread(lambda: _added(edit, survey.directory.policy))
            plan = await rules.plan(
                survey, partial(_edited, edit), added=added, is_from_portal=True
            )
            preview = AccessPreview(
                effect=plan.effect,
                digest=plan.before.digest + plan.after.digest,
                restricts=plan.after.is_restricted and not plan.before.is_restricted,
                changed=False,
                in_effect=True,
            )
            if is_repeat:
                return replace(preview, changed=True, in_effect=await visit.tunnel.sync_peers())
            if request.confirmed != preview.digest or plan.after == plan.before:
                return preview
            command = SetAccess(plan.service, plan.after, plan.before.digest, by=visit.grant.hash)
            in_effect = await rules.commit(plan, rules.with_source(command))
            return replace(preview, changed=True, in_effect=in_effect)


@contextmanager
def shown_to_visitor() -> Iterator[None]:
    """Let the portal show these refusals, which quote only the policy and the request."""
    try:
        yield
    except (Conflict, InvalidArgument, NotFound, Permission, TooLarge) as error:
        raise type(error)(error.message, hint=error.hint, reason="bad_policy") from None


def _edited(edit: PolicyEdit, policy: AccessPolicy) -> AccessPolicy:
    removed = [
        now for each in edit.remove for now in _as_it_is_now(edits.stored_rule(each), policy)
    ]
    policy = edits.allow(edits.remove(policy, removed), map(edits.stored_rule, edit.allow))
    for name, networks in edit.names.items():
        if networks:
            policy = edits.set_name(policy, edits.stored_name(name, networks))
        else:
            policy = edits.unname(policy, edits.spelled(name))
    for group, included in edit.includes.items():
        policy = edits.set_included(policy, as_stored(group), map(as_stored, included))
    return replace(policy, default=edits.spelled(edit.default) or policy.default)


def _added(edit: PolicyEdit, policy: AccessPolicy) -> list[AccessRule]:
    """Return the edit's rules with only their new exceptions.

    A form sends all exceptions of its rule again, even if only the comment was changed.
    """
    added = []
    for rule in map(edits.stored_rule, edit.allow):
        old = {place for each in edits.variants_of(rule, policy.rules) for place in each.excluded}
        added.append(replace(rule, excluded=tuple(it for it in rule.excluded if it not in old)))
    return added


def _as_it_is_now(rule: AccessRule, policy: AccessPolicy) -> Collection[AccessRule]:
    """Somebody may have changed the rule's exceptions, or removed it, since the form was opened.

    The preview then shows what the change does to the present rule, before anything is confirmed.
    """
    return [rule] if rule in policy.rules else edits.variants_of(rule, policy.rules)
