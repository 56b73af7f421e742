"""A server with a live directory, and a build that `config push --file` is to bring there."""

import json

from nefia.cli.config.staging import staged_bundle
from nefia.config import load
from nefia.config.push.bundle import Bundle, pack

SCRIPT = "#!/bin/sh\nexec sleep {}\n"


class Build:
    """Root runs `live/run` with the variables of `live/.env`. `dist` is private, like mktemp's."""

    def __init__(self, directory):
        self.live = directory / "live"
        self.dist = directory / "dist"
        self.live.mkdir(mode=0o755)
        self.dist.mkdir(mode=0o700)
        for place, seconds in ((self.live, 1), (self.dist, 2)):
            write(place / "run", SCRIPT.format(seconds), 0o755)
            write(place / ".env", "TOKEN=old", 0o600)
        write(self.live / "removed", "")
        web = {"name": "web", "kind": "command", "run": [f"{self.live}/run"]}
        web |= {"files": [str(self.live)], "env_file": f"{self.live}/.env", "accept_local_data": []}
        path = directory / "etc/nefia.yaml"
        path.parent.mkdir()
        write(path, json.dumps({"services": [web]}), 0o600)
        self.config = load(path, state_dir=str(directory / "state"), environ={}, is_root=True)

    def staged(self, more=None):
        sources = {str(self.live): str(self.dist), **(more or {})}
        return staged_bundle(self.config, sources, force=False)

    def present(self):
        return Bundle.decode(pack(self.config, b""))


def write(path, text, mode=0o644):
    path.write_text(text)
    path.chmod(mode)
