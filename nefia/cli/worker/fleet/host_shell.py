"""What `nefia queue work --ssh` says to the `sh` on a host, and how it reads the replies.

A connection is one `sh`, which reads the functions of `host_shell.sh` from stdin, and then one call
after the other. A call that has arrived in part is a syntax error, and runs nothing. A reply is the
command's output with *facts* in it, each a line that begins with the connection's random marker.

Each start of a command is a *run*, with a random name and a private directory on the host:

| file    | says                                                                                  |
|---------|---------------------------------------------------------------------------------------|
| live    | A named pipe, which is open while the command runs. Unlike a pid, it is never stale.  |
| mark    | Somebody has decided whether the command begins. Only one can create this file.       |
| begun   | The command's own shell has taken the mark.                                           |
| pid.N   | The command's session.                                                                |
| out.N   | The end of the output. `skipped` counts the rest, and `drained` follows the last byte. |
| spilled | The output no longer fitted, and has gone to the connection.                          |
| stop.X  | The command has been signalled, for the reason X.                                     |
| exit.N  | The exit code. A name needs no room on a disk that the command has filled.            |

The directory is made before the task gets its handle, and the command is sent only after that. So
the proof that a command has not begun is a file that is there, and never one that is missing. If
files are lost, the outcome is unknown, and the command is not repeated. A power loss can undo the
mark and keep the directory, so the proof also needs the boot that the handle names.
"""

import math
import os
import shlex
from dataclasses import dataclass
from functools import cache
from hashlib import blake2b
from importlib.resources import files

from nefia.cli.worker.attempts import MAX_OUTPUT_BYTES, TIME_LIMIT_GRACE_SECONDS
from nefia.cli.worker.fleet.payload import Payload

KEPT_DAYS = 7
"""How long a host keeps the files of a run that no worker has released."""
MAX_FACT_BYTES = 1024
MAX_NUMBER_DIGITS = 18

_SCOPE = "systemd-run --user --scope --quiet"
_LOGIND = "org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager"
LOGIN_LINE = (
    "exec sh -c '[ -e /var/lib/systemd/linger/$USER ] && "
    f"{{ busctl get-property {_LOGIND} KillUserProcesses | grep -q true && {_SCOPE} true; }} "
    f"</dev/null 2>/dev/null && exec {_SCOPE} sh; exec sh'"
)
"""Any login shell can run this line. With `KillUserProcesses=yes`, logind ends all processes of a
login whose connection is lost. Only a user who lingers may keep any, in a scope of their own."""

GREETING = "_greet"
SWEEP = "_in_stores _sweep"

_FACTS = frozenset(
    "begun boot declined end exit files mark report skipped spilled stop".split()  # noqa: SIM905
)


@dataclass(frozen=True)
class Handle:
    """Names a run. It is stored in the task before the command is sent."""

    name: str
    boot: str
    """A digest of the host's boot id; "" if the host has none, or keeps no files."""

    def __str__(self) -> str:
        return f"{self.name}:{self.boot}"

    @classmethod
    def parse(cls, text: str) -> Handle:
        name, _, boot = text.partition(":")
        return cls(name.replace("/", ""), boot)


def new_name() -> str:
    """A random name needs no cluster, task or attempt, all of which can occur twice on a host."""
    return os.urandom(16).hex()


def preamble(marker: str) -> str:
    """Return what a new connection gets before its first call."""
    settings = (
        f"_marker={shlex.quote(marker)} _kept_bytes={MAX_OUTPUT_BYTES} _kept_days={KEPT_DAYS} "
        f"_grace_seconds={math.ceil(TIME_LIMIT_GRACE_SECONDS)}"
    )
    return f"{settings}\n{_functions()}\n"


@cache
def _functions() -> str:
    """bash reads a pipe byte by byte, so it gets neither comments nor indentation."""
    lines = map(str.strip, files(__package__).joinpath("host_shell.sh").read_text().splitlines())
    return "\n".join([line for line in lines if line and not line.startswith("#")])


def prepare(name: str) -> str:
    return shlex.join(["_prepare", name])


def start(payload: Payload, time_limit: float | None, variables: dict[str, str]) -> str:
    """Return the call that runs the command of the run that was prepared last."""
    # With a leading "./", cd neither searches CDPATH nor takes the path for an option.
    directory = payload.directory and os.path.join(".", payload.directory)
    seconds = str(math.ceil(time_limit)) if time_limit else ""
    assignments = [f"{name}={value}" for name, value in variables.items()]
    return shlex.join(["_start", payload.shell, directory, seconds, payload.command, *assignments])


def collect(name: str, cancels: bool) -> str:
    return shlex.join(["_collect", name, "cancel" if cancels else ""])


def release(name: str) -> str:
    return shlex.join(["_release", name])


class Reply:
    """What a host has answered to one call so far."""

    def __init__(self) -> None:
        self.facts: dict[str, str] = {}
        self.output = b""
        """The end of the output."""
        self._received_bytes = 0

    def add_output(self, chunk: bytes) -> None:
        self._received_bytes += len(chunk)
        self.output = (self.output + chunk)[-MAX_OUTPUT_BYTES:]

    def add_fact(self, line: bytes) -> None:
        name, _, value = line.decode(errors="replace").partition(" ")
        if name in _FACTS:
            self.facts[name] = value

    @property
    def is_complete(self) -> bool:
        return "end" in self.facts

    @property
    def boot(self) -> str:
        boot = self.facts.get("boot", "")
        return boot and blake2b(boot.encode(), digest_size=8).hexdigest()

    @property
    def exit_code(self) -> int | None:
        return self._number("exit")

    @property
    def omitted_bytes(self) -> int:
        return (self._number("skipped") or 0) + self._received_bytes - len(self.output)

    def _number(self, fact: str) -> int | None:
        text = self.facts.get(fact, "")
        is_number = text.isascii() and text.isdigit() and len(text) <= MAX_NUMBER_DIGITS
        return int(text) if is_number else None


class ReplyReader:
    """Separates the facts from the output, in a stream that arrives in any pieces."""

    def __init__(self, marker: bytes) -> None:
        self._marker = marker
        self._held = b""

    def feed(self, chunk: bytes, reply: Reply) -> None:
        rest = self._held + chunk
        while True:
            output, marker, after = rest.partition(self._marker)
            if not marker:
                break
            reply.add_output(output)
            line, newline, rest = after.partition(b"\n")
            if not newline:
                self._held = marker + line[:MAX_FACT_BYTES]
                return
            reply.add_fact(line[:MAX_FACT_BYTES])
        # The marker's first byte occurs only once in it.
        begin = rest.rfind(self._marker[:1])
        if begin < 0 or not self._marker.startswith(rest[begin:]):
            begin = len(rest)
        reply.add_output(rest[:begin])
        self._held = rest[begin:]
