"""Refuses a policy file that would undo a change which it has not seen.

Payroll moves today, by a command. Yesterday's file would move it back, and so open its new address
to all who reach the office. A file has seen the policy in force in two cases:

* It was exported from that policy, and says so in `based_on`.
* It is the file that was applied last, and has kept up with each other change since. A file in git
  that is the only source of changes is such a file, whatever its `based_on` says.

Two exports of one policy differ in their `file_id`, so neither passes for the other. An older
copy of one file has the same content as a revert in git, but a revert saves the file again. So the
time at which a file was saved tells them apart.

Once that copy is edited, nothing does. So a file has to be exported from the policy in force to
reopen a guarded address that was closed last. No other revert needs that.
"""

from nefia.api.hub.access import AccessApply, group_in_words
from nefia.base.errors import Conflict
from nefia.hub.access import edits
from nefia.hub.access.guarded import reopened, require_unmoved
from nefia.hub.access.terrain import Terrain
from nefia.state.records import AccessPolicy, PolicyBase

VERSION_DIGITS = 12
HOW_TO_GO_ON = (
    "start again from nefia tunnel access export; or, if the file is right, apply it once with "
    "--overwrite"
)


def version_of(policy: AccessPolicy) -> str:
    return policy.digest[:VERSION_DIGITS]


def require_seen(
    file: AccessApply, base: PolicyBase | None, present: AccessPolicy, new: AccessPolicy
) -> None:
    """Raises Conflict. `new` is the file's policy."""
    if file.based_on == version_of(present) or new == present:
        return
    if base is None or base.file_id is None:
        # Nothing is known of the changes under older versions, so a guarded name has to stay.
        require_unmoved(present, new, HOW_TO_GO_ON)
    if base is None:
        return
    is_export_of_base = file.based_on == version_of(base.policy)
    if base.file_id is None and file.based_on and not is_export_of_base:
        # A rule that was added and removed again since the base would not show below.
        raise Conflict(
            "the rules have changed since this file was exported, and it would change them: "
            f"{next(edits.changes(present, new))}",
            hint=HOW_TO_GO_ON,
        )
    if not (base.file_id in (None, file.file_id) or is_export_of_base):
        raise Conflict(
            "another file has been applied since this one was made, and this one would change "
            f"what that has set: {next(edits.changes(present, new))}",
            hint=HOW_TO_GO_ON,
        )
    if 0 < file.saved_at < base.saved_at:
        raise Conflict(
            "this file is older than the one that was applied last, and would change what that "
            f"has set: {next(edits.changes(present, new))}",
            hint=HOW_TO_GO_ON,
        )
    then = _entries(base.policy)
    now = _entries(present)
    wanted = _entries(new)
    if deleted := sorted(now - then - wanted):
        raise Conflict(f"the file lacks a later change: {deleted[0]}", hint=HOW_TO_GO_ON)
    if revived := sorted((then - now) & wanted):
        raise Conflict(f"the file has what was removed since: {revived[0]}", hint=HOW_TO_GO_ON)


def require_still_closed(
    file: AccessApply, base: PolicyBase, terrain: Terrain, present: AccessPolicy, new: AccessPolicy
) -> None:
    """Raises Conflict. Call it in a thread."""
    if base.before_closing is None or file.based_on == version_of(present):
        return
    if gain := reopened(terrain, base.before_closing, present, new):
        raise Conflict(
            f"the file would reopen {gain.what.text} to {group_in_words(gain.group or '')}, which "
            "an earlier change has closed, so it may be an old copy",
            hint=f'{HOW_TO_GO_ON}, or with the line based_on: "{version_of(present)}"',
        )


def _entries(policy: AccessPolicy) -> set[str]:
    """Return each part of a policy in words. A rule's words leave out its comment."""
    parts = (*policy.rules, *policy.names, *policy.inclusions, *policy.expectations)
    return {f"the default is {policy.default}", *map(str, parts)}
