"""Runs `docker compose config`, always in the same environment. Its answers have secrets.

A variable of an operator's shell or of the daemon must not reach Compose. Otherwise the check would
read another project than the start.
"""

import json
import os
import pwd
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

from nefia.base.mask import Mask
from nefia.base.program_output import cause_of_failure
from nefia.config.schema.compose import COMPOSE, ComposeConfig

CONFIG_SECONDS = 8.0
STAND_INS = {"NEFIA_TERM": "0", "NEFIA_NODE_ID": "node", "NEFIA_CLUSTER_ID": "cluster"}
"""A file may use these variables, whose values only a start knows."""
NEEDS_COMPOSE = "it needs Docker with Compose 2 or later, installed for all users"

_QUOTES_A_LINE = re.compile(
    r"(failed to (?:read|load) .*?line \d+|invalid interpolation format for \S*\w).*", re.DOTALL
)


class ProjectInvalid(Exception):
    """The project cannot run as it is, or Compose cannot read it."""


def environment_of(service: ComposeConfig, start: Mapping[str, str] = STAND_INS) -> dict[str, str]:
    """Return the variables of a shell in the project's directory, with nefia's own of a `start`."""
    variables = {"PATH": os.environ.get("PATH", os.defpath), "PWD": os.path.dirname(service.file)}
    with suppress(KeyError):
        user = pwd.getpwuid(os.geteuid())
        variables |= {"HOME": user.pw_dir, "USER": user.pw_name, "LOGNAME": user.pw_name}
    return variables | {name: start[name] for name in STAND_INS} | dict(service.env)


def resolve(
    service: ComposeConfig,
    options: Sequence[str],
    environment: Mapping[str, str],
    mask: Mask,
    text: str = "",
) -> tuple[bytes, str]:
    """Return the resolved project as JSON, and Compose's warnings. Raises ProjectInvalid.

    `text` is the file `-`. In the answer each $ is doubled, so that it is a Compose file again.
    """
    try:
        done = subprocess.run(
            [*COMPOSE, *options, "config", "--format=json"],
            env=environment,
            cwd=os.path.dirname(service.file),
            input=text.encode(),
            capture_output=True,
            timeout=CONFIG_SECONDS,
        )
    except OSError as error:
        raise ProjectInvalid(f"docker cannot be run ({error.strerror}); {NEEDS_COMPOSE}") from None
    except subprocess.TimeoutExpired:
        raise ProjectInvalid(f"docker compose took more than {CONFIG_SECONDS:g} s") from None
    said = done.stderr.decode(errors="replace")
    if done.returncode == 0:
        return done.stdout, said
    if re.search(r"is not a docker command|unknown (command|flag: --ansi)", said):
        raise ProjectInvalid(f"docker has no command compose; {NEEDS_COMPOSE}")
    # Some errors go on to quote a line or a value, which no mask may know.
    cause = cause_of_failure(mask.output(_QUOTES_A_LINE.sub(r"\1", said)))
    raise ProjectInvalid(f"docker compose refuses {service.file}: {cause}")


def interpolate(
    service: ComposeConfig, texts: Sequence[str], env_files: Sequence[str]
) -> tuple[list[str], str]:
    """Return what Compose makes of texts such as `${STAGE:-test}.env`, and its warnings.

    A later one of the `env_files` wins. Raises ProjectInvalid.
    """
    options = ["--file=-"]
    options += [f"--env-file={path}" for path in env_files if os.path.isfile(path)]
    project = json.dumps(
        {"name": "texts", "services": {"part": {"image": "none", "command": texts}}}
    )
    answer, warnings = resolve(
        service, options, environment_of(service), Mask(service.env), project
    )
    return json.loads(answer.replace(b"$$", b"$"))["services"]["part"]["command"], warnings


def stamp(path: str) -> object:
    """Return a value that changes whenever the file does."""
    with suppress(OSError):
        found = os.stat(path)
        return found.st_ino, found.st_size, found.st_ctime_ns
    return None
