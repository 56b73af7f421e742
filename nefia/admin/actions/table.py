"""The one table of the admin API's actions and their parameters (SPEC 4).

`protocol` checks requests against it, and `tools/admin_api.py` writes docs/admin-api.md from it.
"""

from __future__ import annotations

from typing import Any

from nefia.admin.actions.action import DEFAULT_PAGE_RECORDS, Access, Action, paging
from nefia.admin.actions.queue_table import QUEUE_ACTIONS
from nefia.admin.actions.tunnel_table import TUNNEL_ACTIONS
from nefia.admin.parameters import (
    BOOLEAN,
    LABELS,
    NAME,
    TEXT,
    Parameter,
    ParameterKind,
    one_of,
    text_up_to,
    whole_number,
)
from nefia.base.errors import InvalidArgument
from nefia.state import limits
from nefia.state.commands import (
    CloseSession,
    TouchSession,
    UpdateSession,
)

MAX_SECOND = 2**33
"""Of UTC: in the year 2242."""


TOPICS = ("role", "leader", "membership", "service", "queue", "session")
"""What can be watched."""


def _topics(name: str, value: Any) -> list[str]:
    if not isinstance(value, list) or not value:
        raise InvalidArgument(f'"{name}" must be a list of at least one of {", ".join(TOPICS)}')
    topic = one_of(*TOPICS)
    return [topic.check(f"{name}[{number}]", item) for number, item in enumerate(value)]


_SERVICE = Parameter("name", NAME, "Which service.")

_REASON = Parameter(
    "reason", text_up_to(limits.MAX_REASON_CHARACTERS), "For the history and the log.", default=""
)
_DRY_RUN = Parameter(
    "dry_run",
    BOOLEAN,
    "Change nothing: check, and answer with `before` and `after`, each with `voters`, `learners`, "
    "`quorum`, `answering` and `failure_tolerance`.",
    default=False,
)
_SESSION_ID = Parameter("id", NAME, "The session's, or a unique prefix of 8 or more.")

ACTIONS: dict[str, Action] = {
    action.name: action
    for action in (
        Action(
            "status",
            Access.NODE,
            "How this node sees itself and its cluster.",
            "the object of `nefia cluster status -o json`",
        ),
        Action(
            "members",
            Access.NODE,
            "The members, as the leader sees them if there is one.",
            '`{"members": [{"id", "address", "state", "local", "voter", "reachable", ...}]}`',
        ),
        Action(
            "settings",
            Access.NODE,
            "What all nodes should have alike: `raft:`, the services, and their files. So a "
            "node finds out in what it differs from its leader.",
            '`{"settings": {key: digest}}`',
        ),
        Action(
            "init",
            Access.NODE,
            "Create a cluster with this node as its only member, unless one of its peers has one.",
            '`{"cluster_id"}`',
            (
                Parameter(
                    "force",
                    BOOLEAN,
                    "Even if a peer has a cluster. On a node whose cluster gives way to that of a "
                    "peer: it shall not.",
                    default=False,
                ),
            ),
        ),
        Action(
            "invite",
            Access.NODE,
            "Let a new machine join by one line, `nefia cluster join ADDRESS --token TOKEN`, "
            "within an hour. Only where there is TLS, on a member that holds the authority's key.",
            '`{"address", "token", "expires_at"}`',
            (Parameter("id", NAME, "The new node's id."),),
        ),
        Action(
            "add_peer",
            Access.MEMBERS,
            "Add a node as a learner, and a voter once it is up to date.",
            '`{"changed": bool, "member": {...}}`',
            (
                Parameter("id", NAME, "The new node's id."),
                Parameter("addr", NAME, "Where other nodes dial it, as `host:port`."),
                Parameter("wait", BOOLEAN, "Answer when it is a voter.", default=True),
                Parameter(
                    "preflight", BOOLEAN, "Dial it first and check that it fits.", default=True
                ),
                Parameter(
                    "invitation",
                    TEXT,
                    "From the member that has invited the node, signed with the CA key.",
                    default="",
                ),
                Parameter(
                    "first_second",
                    whole_number(0, MAX_SECOND),
                    "When the certificate of an invited node began (UTC, in seconds): earlier ones "
                    "for the same id are locked out with the addition.",
                    default=0,
                ),
                _DRY_RUN,
                _REASON,
            ),
        ),
        Action(
            "remove_peer",
            Access.MEMBERS,
            "Remove a member.",
            '`{"changed": bool}`',
            (
                Parameter("id", NAME, "The member's id."),
                Parameter(
                    "force",
                    BOOLEAN,
                    "Even if the cluster would not survive another failure then, or nobody could "
                    "run the services.",
                    default=False,
                ),
                Parameter(
                    "revoke",
                    BOOLEAN,
                    "Also lock out, for good, every key that only this member has shown, and every "
                    "certificate that names it and has begun by now: for a machine that is lost or "
                    "stolen. The answer has `locked_keys` and, still open, `shared_keys`.",
                    default=False,
                ),
                _DRY_RUN,
                _REASON,
            ),
        ),
        Action(
            "transfer_leader",
            Access.CHANGE,
            "Hand leadership over. If `to` leads already, nothing changes and `phases` is empty.",
            '`{"leader_id", "term", "phases"}`',
            (
                Parameter(
                    "to",
                    NAME,
                    "The next leader; else the fittest that is up to date.",
                    default=None,
                ),
                _REASON,
            ),
        ),
        Action(
            "drain",
            Access.CHANGE,
            "Keep the services off a member, and the lead unless it alone can have it, through any "
            "number of failovers and restarts, until `resume`.",
            '`{"changed": bool}`',
            (
                Parameter("id", NAME, "The member's id."),
                Parameter(
                    "force",
                    BOOLEAN,
                    "Even if it is the last that can run the services: they stop then.",
                    default=False,
                ),
                _REASON,
            ),
        ),
        Action(
            "resume",
            Access.CHANGE,
            "Take a drained member into service again.",
            '`{"changed": bool}`',
            (Parameter("id", NAME, "The member's id."), _REASON),
        ),
        Action(
            "history",
            Access.READ,
            "What has become of the cluster: elections, transfers, changes of members, recoveries.",
            '`{"events": [{"number", "at", "kind", "node_id", "term", "index", "detail", '
            '"reason"}]}`, the oldest first',
            (
                Parameter(
                    "limit",
                    whole_number(1, limits.MAX_EVENTS),
                    f"The newest so many; {limits.MAX_EVENTS} are kept.",
                    default=DEFAULT_PAGE_RECORDS,
                ),
            ),
        ),
        Action(
            "snapshot",
            Access.NODE,
            "Take a snapshot of what this node has applied, and let the log before it go.",
            '`{"index", "term", "bytes"}`',
        ),
        Action(
            "service_list",
            Access.READ,
            "The leader's services. With `local`, and on a follower that is asked with neither "
            "`forward` nor `consistency`, their states on this node.",
            '`{"node_id", "services": [{"name", "kind", "state", "since_ms", "term", "error", '
            '"failures"}]}`, as they are on that node',
        ),
        Action(
            "service_stop",
            Access.CHANGE,
            "Stop a service, on whichever node leads, until `service_start`.",
            '`{"changed": bool, "service": {...}}`',
            (_SERVICE, _REASON),
        ),
        Action(
            "service_start",
            Access.CHANGE,
            "Have a service run that was stopped.",
            '`{"changed": bool, "service": {...}}`',
            (_SERVICE, _REASON),
        ),
        Action(
            "service_restart",
            Access.CHANGE,
            "Stop a service of the leader and start it again.",
            "`{}`, before that has come about",
            (_SERVICE,),
        ),
        Action(
            "service_reload",
            Access.CHANGE,
            "Have a service of the leader reload its files, without an interruption.",
            "`{}`, or the reason in `not_reloaded` if the service has nothing to reload",
            (_SERVICE,),
        ),
        Action(
            "snapshot_restore",
            Access.CHANGE,
            "A step of `nefia snapshot restore`, which makes them; the last one changes the state.",
            '`{"changed": bool}`',
            (Parameter("step", TEXT, "An encoded command, in base64."),),
        ),
        Action(
            "session_open",
            Access.CHANGE,
            "Open a session.",
            '`{"session": {...}}`',
            (
                Parameter("host", NAME, "The host that it is on."),
                Parameter("root", TEXT, "Its root directory there.", default=""),
                Parameter("cwd", TEXT, "Its working directory.", default=""),
                Parameter("user", TEXT, "Who is logged in.", default=""),
                Parameter("shell", TEXT, "What is run.", default=""),
                Parameter("labels", LABELS, "Free for use.", default={}),
            ),
        ),
        Action("session_get", Access.READ, "One session.", '`{"session": {...}}`', (_SESSION_ID,)),
        Action(
            "session_list",
            Access.READ,
            "Sessions in the order of their ids.",
            '`{"sessions": [...], "cursor"}`',
            (Parameter("host", TEXT, "Only those on this host.", default=""), *paging("Sessions")),
        ),
        Action(
            "session_touch",
            Access.CHANGE,
            "Renew the idle timeout.",
            '`{"session": {...}}`',
            (_SESSION_ID,),
            made=TouchSession,
        ),
        Action(
            "session_update",
            Access.CHANGE,
            "Change a session and renew its idle timeout.",
            '`{"session": {...}}`',
            (
                _SESSION_ID,
                Parameter("cwd", TEXT, "Its working directory.", default=None),
                Parameter("labels", LABELS, "Replaces all labels.", default=None),
            ),
            made=UpdateSession,
        ),
        Action(
            "session_close",
            Access.CHANGE,
            "Close a session.",
            '`{"session": {...}}`',
            (_SESSION_ID,),
            made=CloseSession,
        ),
        *QUEUE_ACTIONS,
        *TUNNEL_ACTIONS,
        Action(
            "apply",
            Access.CHANGE,
            "A command for the state machine of the program that embeds this node; a daemon has "
            "none, and answers `other_machine`.",
            '`{"result"}`, in base64',
            (
                Parameter("machine", NAME, "The machine's name."),
                Parameter("command", TEXT, "Any bytes, in base64, at most 512 KiB of them."),
            ),
        ),
        Action(
            "watch",
            Access.NODE,
            "What happens on this node, as it happens: its role, who leads, the members, services, "
            "and every change of a task or session that it applies; a follower applies them too.",
            'a stream of `{"seq", "event", ...}` lines until the client closes; see "Watching"',
            (
                Parameter(
                    "events",
                    ParameterKind("list of strings", _topics),
                    f"Of which kinds: {', '.join(f'`{topic}`' for topic in TOPICS)}.",
                    default=TOPICS,
                ),
            ),
        ),
    )
}

ASKED_BY_MEMBERS = frozenset(
    {"members", "settings", *(name for name, action in ACTIONS.items() if action.may_be_passed_on)}
)
"""All that one member does for another: what clients may forward, and what a leader says of
itself."""


def overrides_checks(action: str, params: Any) -> bool:
    """Whether a change of members skips one of the leader's checks or locks certificates out.

    With TLS no member may ask another for such a change, since its key may have been stolen.
    """
    if action == "add_peer":
        return bool(params.first_second or not params.preflight)
    return action == "remove_peer" and bool(params.force or params.revoke)
