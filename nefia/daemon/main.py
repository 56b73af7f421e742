"""The entry point of `nefia daemon`."""

import os

from nefia.base import open_files
from nefia.base.protection import protect_daemon
from nefia.config import Config
from nefia.daemon import daemon, logs
from nefia.daemon.runtime import make_state_dir, require_assertions


def start(config: Config) -> int:
    """Run the daemon until it is told to stop, and return the exit code. Raises NefiaError."""
    require_assertions()
    make_state_dir(config)
    protect_daemon()
    open_files.raise_limit()
    logs.configure(os.environ)
    return daemon.run(config)
