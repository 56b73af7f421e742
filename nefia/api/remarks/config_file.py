"""The warnings about the file nefia.yaml itself."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning


class ConfigNotPrivate(StatusWarning, tag="config_not_private"):
    """Every user can read nefia.yaml, and the daemon cannot change that."""

    says = (
        "every user can read the services' settings in {file}, and nefia cannot close it: {error}"
    )
    headline = "every user can read nefia.yaml"
    step = (
        "run `chmod 600 {file:sh}`, and reload the daemon. A service with a `user` that names the "
        "file, or needs its `state_dir`, then needs `NEFIA_SOCKET` in its `env`"
    )
    file: Public[str]
    error: str
    """Why the daemon could not change the file, or write beside it."""
