"""Chooses the rollback that a push signs beforehand, for the case that its trial fails.

Nobody confirms that rollback, so it must be one that needs no `--force` and that cannot bring a
leaked secret back. nefia does not guess what a secret is: anything counts that the preview hides.
The command decides this from the bundles alone, since the daemon must not choose what is signed.
"""

from attrs import field, frozen

from nefia.base.errors import NefiaError
from nefia.base.text import listed
from nefia.config.push.bundle import Bundle
from nefia.config.push.changes import describe, hidden_differences
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan
from nefia.config.push.rollback import for_rollback, require_nothing_revoked
from nefia.config.schema.top_level import Config
from nefia.state.records import trial_text


@frozen
class WayBack:
    to: int
    """The last good version."""
    bundle: Bundle


@frozen
class NoWayBack:
    why: str = field(converter=trial_text)
    """A clause that follows "since"."""


def way_back(config: Config, history: History, to: int, pushed: Bundle) -> WayBack | NoWayBack:
    """Return the rollback from `pushed` to the kept version `to`, or why there is none."""
    if not to:
        return NoWayBack("no earlier push has passed its trial")
    try:
        kept = history.by_name().get(str(to))
        if kept is None:
            return NoWayBack(f"this node has no copy of version {to}, the last good one")
        if why := history.why_unverified(kept):
            return NoWayBack(f"version {to} is not verified: {why}")
        as_kept = history.bundle(kept)
        bundle = for_rollback(config, history, as_kept)
        old = PushPlan.of(config, bundle)
        new = PushPlan.of(config, pushed)
        if secrets := hidden_differences(old, new):
            return NoWayBack(
                f"version {to} may have other secrets, in {listed(secrets)}. Variables count as "
                "secrets, and so do files that not every user may read or reach, and all in a "
                "Compose project's files except an image"
            )
        require_nothing_revoked(config, as_kept)
    except NefiaError as error:
        return NoWayBack(f"a rollback to version {to} would be refused: {error.message}")
    if not describe(new, old):
        return NoWayBack(f"it has the files of version {to}, the last good one")
    return WayBack(to, bundle)
