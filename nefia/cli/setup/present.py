"""What a machine has already, since `nefia setup` replaces nothing."""

from nefia.base.errors import Conflict
from nefia.cli.cluster.join import cluster_of
from nefia.config import Config

BY_PUSH = "leave the option out; to change a setting, edit nefia.yaml and run nefia config push"


def is_member(config: Config) -> bool:
    """Return whether the machine belongs to a cluster. One that has joined first has only peers."""
    return bool(config.cluster.peers or cluster_of(config.data_dir))


def require_same(flag: str, given: str | None, *present: str) -> None:
    """Raise Conflict if an option is given, and is none of the machine's `present` values."""
    if given and given not in present:
        has = ", ".join(present) or "none"
        raise Conflict(f"{flag} is {given}, but this machine is set up with {has}", hint=BY_PUSH)
