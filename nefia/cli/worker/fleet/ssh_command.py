"""The operator's ssh command, with the settings that the worker decides by itself.

`StrictHostKeyChecking accept-new` trusts a host's first key, and remembers it in `known_hosts`. A
service cannot write that file, so every key would be the first, and a host with a changed key would
get the command. A writable file is no cure, since each node has its own. So the worker uses `yes`.

A `ControlPath` in the home directory cannot be written either, and the worker keeps its connections
without one (`ssh_connections`). The ssh for a `ProxyJump` gets none of the command's options,
except for `-F`. So a host behind a jump host gets a configuration of the worker's, which includes
the operator's.
"""

import getopt
import glob
import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

SETTINGS_SECONDS = 10.0
"""How long `ssh -G` may take. A `Match exec` can run any program."""
ALIVE_SECONDS = 15
"""The `ServerAliveInterval` of a host that has none. A kept connection must notice a dead host."""

_LETTERS = "1246ab:c:e:fgi:kl:m:no:p:qstvxAB:CD:E:F:GI:J:KL:MNO:P:Q:R:S:TVw:W:XYy"
"""ssh's options, as it gives them to getopt."""
_USUAL_CONFIGS = ("~/.ssh/config", "/etc/ssh/ssh_config")


class NoConnection(Exception):
    """ssh has not reached a host. `output` is what it has printed."""

    def __init__(self, reason: str, output: bytes = b"") -> None:
        super().__init__(reason)
        self.reason = reason
        self.output = output


@dataclass(frozen=True)
class Login:
    host: str
    user: str = ""
    """Empty if ssh's configuration decides."""


@dataclass(frozen=True)
class Route:
    """What the worker adds to the operator's command for one host."""

    settings: tuple[str, ...]
    options: tuple[str, ...]
    """They follow the operator's options."""
    jumps: tuple[str, ...]
    """The jump hosts, as `ProxyJump` lists them."""


class SshCommand:
    """The command of `queue work --ssh`. A wrapper, such as `env`, may come before `ssh`."""

    def __init__(self, argv: Sequence[str]) -> None:
        names = [os.path.basename(each) for each in argv]
        end = names.index("ssh") + 1 if "ssh" in names else len(argv)
        self._program = tuple(argv[:end])
        self._options = tuple(argv[end:])
        self._given = _parsed(self._options) if "ssh" in names else None
        """The value of each of ssh's options. None if the command does not show them."""

    def route_to(self, login: Login, environment: Mapping[str, str], directory: Path) -> Route:
        """A file may be written to `directory`. Raises NoConnection and OSError."""
        host = login.host
        settings = [f"User={login.user}"] if login.user else []
        found = self._resolve(host, environment, settings)
        for_jumps = ["ControlPath=none"]
        if found.get("stricthostkeychecking") == "accept-new":
            settings.append("StrictHostKeyChecking=yes")
            for_jumps.append("StrictHostKeyChecking=yes")
            if self._resolve(host, environment, settings).get("stricthostkeychecking") != "true":
                raise NoConnection(f"{self._program[0]} sets StrictHostKeyChecking=accept-new")
        if found.get("serveraliveinterval") == "0":
            settings.append(f"ServerAliveInterval={ALIVE_SECONDS}")
        if "proxyjump" not in found or self._given is None:
            return Route(tuple(settings), options=(), jumps=())
        configs: tuple[str, ...] = _USUAL_CONFIGS
        if given := self._given.get("-F"):
            configs = () if given == "none" else (os.path.abspath(given),)
        includes = [f'Include "{glob.escape(each)}"' for each in configs]
        config = directory / "config"
        config.write_text("\n".join([*for_jumps, *includes, ""]))
        return Route(tuple(settings), ("-F", str(config)), tuple(found["proxyjump"].split(",")))

    def argv(self, settings: Sequence[str], *last: str) -> tuple[str, ...]:
        """Return the command. ssh takes the first value of a setting, but the last `-F` or `-S`."""
        first = [word for each in settings for word in ("-o", each)]
        return (*self._program, *first, *self._options, *last)

    def lines_that_add_keys(self, host: str, route: Route) -> list[str]:
        """Return lines for a terminal. They omit a wrapper, whose arguments may be secret."""
        asking = ["ssh", "-o", "StrictHostKeyChecking=ask", "-o", "BatchMode=no", "-S", "none"]
        given = (self._given or {}).get("-F")
        config = ["-F", given] if given else []
        lines = []
        for position, jump in enumerate(route.jumps):
            earlier = ["-J", ",".join(route.jumps[:position])] if position else []
            lines.append(
                [*asking, *config, *earlier, f"ssh://{jump.removeprefix('ssh://')}", "true"]
            )
        lines.append([*asking, *self._options, host, "true"])
        return [shlex.join(line) for line in lines]

    def _resolve(
        self, host: str, environment: Mapping[str, str], settings: Sequence[str] = ()
    ) -> dict[str, str]:
        """Ask ssh which settings it would use."""
        try:
            done = subprocess.run(
                self.argv(settings, "-G", "-T", "--", host),
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=environment,
                timeout=SETTINGS_SECONDS,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise NoConnection(f"ssh -G has not ended within {SETTINGS_SECONDS:g} s") from None
        if done.returncode:
            raise NoConnection(f"ssh -G: exit code {done.returncode}", done.stderr)
        lines = done.stdout.decode(errors="replace").splitlines()
        return {name: value for name, _, value in (line.partition(" ") for line in lines)}


def _parsed(options: Sequence[str]) -> dict[str, str] | None:
    try:
        return dict(getopt.getopt(list(options), _LETTERS)[0])
    except getopt.GetoptError:  # A newer ssh may have more options.
        return None
