"""The actions of `nefia config`. Those of a push need a signature that only it can make."""

from collections.abc import Sequence
from enum import Enum
from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.action import Local, Params, Read, ReadResult
from nefia.api.values import Name
from nefia.base.text import listed


class Stays(Enum):
    """Why a failed version stays in force. Each value is a clause that follows "since"."""

    NONE_HAS_PASSED = "no earlier push has passed its trial"
    NOTHING_TO_UNDO = "it has the files of version {version}, the last good one"
    IS_WAY_BACK = "it is itself the way back from version {version}"
    NO_REVERT = "version {version} was pushed with --no-revert"
    BEFORE_START = (
        "before_start of {names} has begun with version {version}, and may have changed a "
        "database; put a migration into migrate instead"
    )
    UNDOES_PASSED = "going back to version {version} would undo a change of {names} that has passed"
    VARIABLE_REMOVED = (
        "it has removed a variable of {names}, whose value in version {version} may be a leaked "
        "secret"
    )
    ONLY_VARIABLES = (
        "it differs from version {version} only in the values of variables, and an old value may "
        "be a leaked secret"
    )
    SECRET_CHANGED = "going back to version {version} would bring back an old secret, in {names}"
    REFUSED = "a rollback to version {version} would be refused: {refusal}"
    UNSIGNED = "its push has named no version to go back to"

    def clause(self, version: int = 0, names: Sequence[str] = (), refusal: str = "") -> str:
        return self.value.format(version=version, names=listed(names), refusal=refusal)


class PushChecked(Struct):
    version: int
    """The version that a push would get."""
    changes: dict[str, list[str]]
    """For each member that runs services, the lines of a diff without secrets."""
    unreachable: list[str]
    """The members that have not checked the files."""
    unchanged: bool = False
    """True if the newest version has these files, verifies, and runs on all reachable members."""
    unequal_files: list[str] = []
    """The files that a service runs, that differ between the servers, and that the push does not
    copy."""
    back_to: int = 0
    """The version to which the cluster would go back if this one fails, or 0."""
    stays_because: str = ""
    """Why it would not go back to that version, as far as the trials so far say."""
    is_during_trial: bool = False
    """True if the version in force awaits its verdict, which may change the last two fields."""
    undoes: list[str] = []
    """For a rollback, the services whose present files have passed, and that it would change."""


class Pushed(Struct):
    version: int
    """The version that the push has got."""
    installed: list[str]
    """The members on which that version is in force."""
    behind: dict[str, str]
    """The other members that run services, each with the reason."""
    unchanged: bool = False
    """Only the command sets it, if it has made no version because nothing differed."""
    services: list[str] = []
    """The services that the version adds, changes or removes."""
    is_tried: bool = True
    """Always true: the leader puts each version on trial."""


class SignedFiles(Params):
    statement: str
    """The signed digest of this node's services and files."""
    salt: Name
    """The random bytes that the digest covers, in hex."""
    user: str = ""
    """Who pushes. The digest covers it."""
    rollback_of: str = ""
    """The name of the kept version to push, in place of this node's files."""
    force: bool = False
    """Push although this node lacks the newest version, or a file is no longer copied."""
    is_staged: bool = False
    """The command has packed the files and stored them beside nefia.yaml, as for `--file`."""


class ConfigCheck(SignedFiles, Local[PushChecked]):
    """Check this node's services and their files on all reachable members, and change nothing."""

    action = "config_check"


class ConfigPush(SignedFiles, Local[Pushed]):
    """Give all members this node's services and their files, and wait for the reachable ones to
    apply them."""

    action = "config_push"
    fallback: str = ""
    """The signed digest of the rollback that follows if the version fails its trial. It has the
    same salt and user."""
    fallback_to: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """The kept version whose files that rollback has."""
    stays_because: str = ""
    """Why there is no `fallback`."""
    no_revert: bool = False
    """Let no later push go back behind this version by itself either."""


class VersionTrial(Struct):
    """What has become of a pushed version."""

    version: int
    """The number of the version."""
    state: str
    """`on_trial`, `good`, `failed`, or `superseded` if another push has cut its trial short. It
    is `untried` while an operator has stopped all services that it changes, and `partly_tried` if
    the others among them have passed."""
    services: list[str]
    """The services on which it is tried."""
    error: str = ""
    """Why it has failed."""
    stays_because: str = ""
    """Why the cluster has not gone back after the failure."""
    reverted_to: int | None = None
    """If the cluster has gone back, the good version whose files the next version has."""
    stopped: list[str] = []
    """The changed services on which it was not tried, since an operator has stopped them."""
    still_failed: dict[str, int] = {}
    """The services that have failed with an earlier version and have not passed since, each with
    that version. They do not count for this one."""
    paused_because: str = ""
    """While it is on trial, why its time does not count: no version could run now."""
    kept_variables: list[str] = []
    """If the cluster has gone back, the services that have kept this version's variables."""
    restored_private_files: list[str] = []
    """If the cluster has gone back, the first of the restored files that not everybody may read.
    A secret that this version had replaced in one of them is in force again."""


class Trials(ReadResult):
    trials: list[VersionTrial]
    """Those of the last 32 versions, oldest first."""
    last_good: int | None = None
    """The version to which `nefia config rollback` goes by default. 0 is the state before the first
    push. A leader with nefia 0.11.0 leaves it out."""


class ConfigTrials(Read[Trials]):
    """List the trials of the pushed versions. A version from before feature level 12 has none."""

    action = "config_trials"


class ReloadChecked(Struct):
    is_own: bool
    """False if the daemon runs with another file, which it has then not checked."""


class ReloadCheck(Local[ReloadChecked]):
    """Fail with `conflict` if a reload would be refused because of what the cluster has stored, as
    for a renamed tunnel's access rules. It changes nothing."""

    action = "reload_check"
    file: str
    """The real path of nefia.yaml."""
