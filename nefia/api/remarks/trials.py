"""The remarks about a pushed version that has failed its trial."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, Notice
from nefia.base.text import listed


class VersionFailed(Fault, tag="version_failed"):
    """A version has failed its trial, and the cluster could not go back without harm.

    It lasts until the services of that trial have passed, also if other services are pushed.
    """

    headline = "version {version} of the configuration has failed, and stays in force"
    says = "version {version} has failed, and stays in force since {stays_because}: {error}"
    step = (
        "correct it and run `nefia config push`. A push without a change tries the same files "
        "again. If the earlier version can still work, run `nefia config rollback`"
    )
    scope = "cluster"
    is_replicated = True
    subject_fields = ("version",)
    lasts_seconds = 0.0
    version: int
    """The version that has failed."""
    error: str
    stays_because: str
    """Why the cluster has not gone back to the last good version."""


class VersionReverted(Notice, tag="version_reverted"):
    """A pushed version has failed its trial, and the cluster has gone back to the last good one.

    It lasts until the next push.
    """

    headline = "version {version} of the configuration has failed, and was rolled back"
    says = "version {version} has failed, so the files of version {to} are in force again: {error}"
    step = (
        "correct the failed version, and push again. `nefia config diff {last_good} {version}` "
        "shows its changes"
    )
    alerts = True
    scope = "cluster"
    is_replicated = True
    subject_fields = ("version",)
    lasts_seconds = 0.0
    version: int
    """The version that has failed."""
    to: int
    """The last good version."""
    error: str
    private_files: Public[tuple[str, ...]] = ()
    """The first of the restored files that not everybody may read. If the failed version had
    replaced a secret in one of them, the old secret is in force again."""

    def fact(self) -> str:
        if not self.private_files:
            return super().fact()
        return (
            f"version {self.version} has failed, so the files of version {self.to} are in force "
            f"again, with any old secret in {listed(self.private_files)}: {self.error}"
        )

    @property
    def last_good(self) -> int:
        return self.to

    def has_lapsed(self, age_seconds: float) -> bool:
        return True
