"""The actions of `nefia config`. Those of a push need a signature that only it can make."""

from __future__ import annotations

from msgspec import Struct

from nefia.api.action import Local, Params
from nefia.api.values import Name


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


class Pushed(Struct):
    version: int
    """The version that the push has got."""
    installed: list[str]
    """The members on which that version is in force."""
    behind: dict[str, str]
    """The other members that run services, each with the reason."""
    unchanged: bool = False
    """Only the command sets it, if it has made no version because nothing differed."""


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


class ConfigCheck(SignedFiles, Local[PushChecked]):
    """Check this node's services and their files on all reachable members, and change nothing."""

    action = "config_check"


class ConfigPush(SignedFiles, Local[Pushed]):
    """Give all members this node's services and their files, and wait for the reachable ones to
    apply them."""

    action = "config_push"


class ReloadChecked(Struct):
    is_own: bool
    """False if the daemon runs with another file, which it has then not checked."""


class ReloadCheck(Local[ReloadChecked]):
    """Fail with `conflict` if a reload would be refused because of what the cluster has stored, as
    for a renamed tunnel's access rules. It changes nothing."""

    action = "reload_check"
    file: str
    """The real path of nefia.yaml."""
