"""Makes the rollback that a push signs beforehand, for the case that its trial fails.

Nobody confirms that rollback, so it must be one that needs no `--force`, and that brings no
declared secret back (`secrets`). The daemon proposes the version, but the command makes the bundle
from the kept ones alone, since the daemon must not choose what is signed. The daemon then makes it
again, so both must get the same bytes.
"""

from attrs import field, frozen
from msgspec.structs import replace

from nefia.api.pushes import Stays
from nefia.base.errors import NefiaError
from nefia.base.secret_files import UnusableFile
from nefia.config.files.sets import FileSet, moved_path
from nefia.config.parsing.services_block import services_in, with_env
from nefia.config.push.bundle import Bundle
from nefia.config.push.changes import describe, private_differences
from nefia.config.push.history import History
from nefia.config.push.plan import PushPlan, located_sets
from nefia.config.push.rollback import for_rollback, require_nothing_revoked
from nefia.config.push.secrets import Replaced, replaced_secrets
from nefia.config.schema.top_level import Config
from nefia.config.service_files import directory_of
from nefia.state.records import trial_text


@frozen
class WayBack:
    to: int
    bundle: Bundle
    keeps_variables_of: list[str]
    """The services that get the files of version `to` with the variables of the push."""
    private_files: list[str]
    """The files that it puts back, and that may hold an undeclared secret."""


@frozen
class NoWayBack:
    why: str = field(converter=trial_text)
    """A clause of `Stays`."""


def way_back(config: Config, history: History, to: int, pushed: Bundle) -> WayBack | NoWayBack:
    """Return the rollback from `pushed` to the kept version `to`, or why there is none."""
    kept = history.by_name().get(str(to))
    if kept is None:
        return NoWayBack(Stays.REFUSED.clause(to, refusal="this node has no copy of it"))
    if why := history.why_unverified(kept):
        return NoWayBack(Stays.REFUSED.clause(to, refusal=f"it is not verified, since {why}"))
    try:
        as_kept = history.bundle(kept)
        bundle = for_rollback(config, history, as_kept)
        old = PushPlan.of(config, bundle)
        new = PushPlan.of(config, pushed)
        replaced = replaced_secrets(config, old, new)
        if replaced.removed_from:
            return NoWayBack(Stays.VARIABLE_REMOVED.clause(to, replaced.removed_from))
        if replaced.changed_in:
            return NoWayBack(Stays.SECRET_CHANGED.clause(to, replaced.changed_in))
        require_nothing_revoked(config, as_kept)
        if replaced.variables:
            bundle = _with_variables(config, bundle, pushed, replaced)
            old = PushPlan.of(config, bundle, is_located=True)
        private_files = private_differences(old, new)
    except NefiaError as error:
        return NoWayBack(Stays.REFUSED.clause(to, refusal=error.message))
    except UnusableFile as error:
        return NoWayBack(Stays.REFUSED.clause(to, refusal=f"an env_file {error}"))
    if not describe(new, old):
        reason = Stays.ONLY_VARIABLES if replaced.variables else Stays.NOTHING_TO_UNDO
        return NoWayBack(reason.clause(to))
    return WayBack(to, bundle, sorted(replaced.variables), private_files)


def _with_variables(config: Config, kept: Bundle, pushed: Bundle, replaced: Replaced) -> Bundle:
    """Return the kept bundle with the pushed `env` and `env_file` of the replaced services."""

    def as_kept(text: str) -> str:
        """The kept version may come from a node with another configuration directory."""
        return moved_path(text, directory_of(config), kept.directory)

    def with_new_variables(files: FileSet) -> FileSet:
        entries = files.entries | {
            path: entry for path, entry in env_files.items() if path in files.entries
        }
        if files.service not in replaced.variables:
            return replace(files, entries=entries)
        # Only `validate` gets the variables of `env_file` too.
        variables = replaced.variables[files.service]
        names = variables if files.validate else written[files.service]
        env = tuple((str(name), as_kept(variables[str(name)])) for name in names)
        return replace(files, entries=entries, env=env)

    sections = services_in(moved_path(pushed.services, pushed.directory, kept.directory))
    envs = {each["name"]: each.get("env") or {} for each in sections}
    written = {name: envs[name] for name in replaced.variables}
    env_files = {as_kept(path): entry for path, entry in replaced.env_files.items()}
    return replace(
        kept,
        services=with_env(kept.services, written),
        file_sets=tuple(map(with_new_variables, located_sets(config, kept))),
        mode=kept.mode & pushed.mode,
    )
