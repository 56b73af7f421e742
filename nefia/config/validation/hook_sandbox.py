"""Finds what works in root's shell, but fails in the systemd sandbox of nefia-guard.service.

A hook with `echo up > /opt/state`, for example, fails because /opt is read-only there. That is an
*obstacle*, and a *sign* is a regular expression that finds one kind of obstacle.

The search is best effort. It reads the hook and the shell scripts that it names by their full path,
and cannot see what other programs do, or what a variable holds.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from nefia.base.container import VOLUME, is_container
from nefia.base.secret_files import OversizedFile, read_file

MAX_SCRIPT_BYTES = 256 * 1024

_WRAPPER = r"then|do|else|if|while|until|sudo|exec|cmd|env|(?:timeout|flock)\s+\S+"
_BEFORE_COMMAND = rf"(?:^|[;&|(`{{!]|\b(?:{_WRAPPER})\s)\s*(?:/[\w/]*/)?"
"""What may precede a command's name: the line's start, an operator or a wrapper, then a directory.
"""
_ARGUMENTS = r"[^;&|\n]*"
_PATH = r"""[^\s;&|()'"<>`]+"""
_READ_ONLY = rf"""["']?(/(?!(?:run|etc|var|tmp|dev|proc|sys|root|home)\b)\w{_PATH})["']?"""
"""Captures an absolute path that is below none of the listed directories."""
_PRIVILEGED = (
    r"ip\s+(?:netns\s+(?:add|del\w*|exec|attach)|-n(?:etns)?|vrf\s+exec)|nsenter|unshare|chroot"
    r"|chattr|setcap|dmesg|hwclock|ntpdate|date\s+-s|hostname(?=\s+\w)"
    rf"|bpftool|tc(?=\s{_ARGUMENTS}\bbpf)|ip(?=\s{_ARGUMENTS}\bxdp)|podman|gpg|pass|tpm2_\w+"
)
"""These need a capability, a namespace, a device or a writable home directory."""
_RUNS_PRIVILEGED = rf"{_BEFORE_COMMAND}({_PRIVILEGED})(?![^\s;&|)])"
_OF_VOLUMES = (
    r"""u?mount(?:\.\w+)?(?=[ \t]+[-/\w"'$])|sshfs|fusermount3?|losetup|cryptsetup|drbdadm|mdadm"""
    r"|lvchange|vgchange|zpool|zfs"
)
_WRITES = (
    "writes {}, which is read-only in the sandbox of nefia-guard.service; write below /etc, /var "
    "or /run, or add ReadWritePaths= with systemctl edit nefia-guard"
)
_RUNS = "runs {}, which does not work in the sandbox of nefia-guard.service; "
_NEEDS_UNIT = f"{_RUNS}write a unit for it, and use kind: systemd"
_LEAVES_SANDBOX = (
    f"{_NEEDS_UNIT}. If the command ends at once and leaves nothing running, you can put "
    "systemd-run --wait --pipe --collect before it instead"
)
"""nefia cannot stop what systemd-run starts, so this suits only a step in a tunnel's hook."""
_READS_UNSET = "reads ${}, which only wg-quick sets; use the output of wg-quick strip"
"""This is the only obstacle that does not come from the sandbox."""
_SIGNS = {
    rf">\s*{_READ_ONLY}": _WRITES,
    rf"{_BEFORE_COMMAND}(?:tee|touch|mkdir|rm|sed\s+-i)\b{_ARGUMENTS}\s{_READ_ONLY}": _WRITES,
    rf"{_BEFORE_COMMAND}(?:cp|mv|ln|install)\b{_ARGUMENTS}\s{_READ_ONLY}\s*(?:$|[;&|)])": _WRITES,
    _RUNS_PRIVILEGED: _NEEDS_UNIT,
    rf"{_BEFORE_COMMAND}({_OF_VOLUMES})(?![^\s;&|)])": f"{_RUNS}follow docs/guides/volumes.md",
}
"""Each sign with its message. What the sign captures takes the place of `{}`."""
_SIGNS_IN_TUNNELS = _SIGNS | {
    _RUNS_PRIVILEGED: _LEAVES_SANDBOX,
    rf"(?<![\w/.])((?:/var)?/tmp/{_PATH})": (
        "uses {}, which other programs do not see, since nefia-guard.service has a private /tmp; "
        "to share a file, put it below /run"
    ),
    rf"(?<![\w/.])((?:/root|/home|~)/{_PATH})": (
        "uses {}, which nefia-guard.service of the Debian package cannot see; move it below "
        "/etc/wireguard, from where a push also copies it"
    ),
    r"\$\{?(WG_CONFIG)\b": _READS_UNSET,
}
_IN_CONTAINER = (
    "uses {}, which may not work in the container: it has only the volumes and the capabilities "
    "that compose.yaml lists, and can write nowhere else but to a /run and a /tmp of its own"
)
"""This replaces the advice that is about the unit."""
_OUTSIDE = re.compile(r"""^\s*#.*|\bsystemd-run\s(?:'[^']*'|"[^"]*"|[^;&|>\n])*""", re.MULTILINE)
"""Comments, and commands that leave the sandbox."""
_SCRIPT = re.compile(rb"#!.*\b(?:ba|da)?sh\b")
_OF_DISTRIBUTION = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/")
"""The distribution's scripts are not searched, since they have many branches that never run."""


def command_obstacles(argv: Sequence[str]) -> Iterator[str]:
    """Do the same as `obstacles` for a program with its arguments."""
    line = shlex.join(argv)
    if not _OUTSIDE.search(argv[0] + " "):
        for shell, option, script in zip(argv, argv[1:], argv[2:], strict=False):
            if shell.endswith("sh") and re.fullmatch(r"-\w*c", option):
                line = script
    return obstacles(line, _SIGNS)


def obstacles(hook: str, signs: Mapping[str, str] = _SIGNS_IN_TUNNELS) -> Iterator[str]:
    """Yield a message for each obstacle in a line of bash, and in the scripts that it names.

    A message follows the hook's name, as "writes /opt/state, which is ..." does. Blocks on the
    disk.
    """
    yield from _obstacles_in(hook, signs)
    for path, script in named_scripts(_OUTSIDE.sub("", hook)):
        # A script may set WG_CONFIG itself.
        for each in _obstacles_in(script.replace("WG_CONFIG", ""), signs):
            yield f"runs {path}, which {each}"


def named_scripts(line: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each shell script that a line names by its full path."""
    for path in dict.fromkeys(re.findall(rf"(?<![\w/.])/{_PATH}", line)):
        if not os.path.isfile(path) or path.startswith((*_OF_DISTRIBUTION, "/proc/", "/sys/")):
            continue
        with suppress(OSError, OversizedFile):
            content = read_file(Path(path), MAX_SCRIPT_BYTES)
            if _SCRIPT.match(content):
                yield path, content.decode(errors="replace")


def _obstacles_in(script: str, signs: Mapping[str, str]) -> Iterator[str]:
    inside = _OUTSIDE.sub("", script)
    for sign, predicate in signs.items():
        found = [each[1] for each in re.finditer(sign, inside, re.MULTILINE)]
        if is_container():
            found = [each for each in found if not each.startswith(f"{VOLUME}/")]
        if found:
            is_replaced = is_container() and predicate != _READS_UNSET
            yield (_IN_CONTAINER if is_replaced else predicate).format(found[0])
