"""Finds the places where a build of `--file` leads a program back to where it was built.

`uv sync` in /home/ci/shop writes that path into a `.pth` file, and into the `#!` line of each
script. A copy in /srv/shop then still runs the code in /home/ci/shop. It passes its trial on that
server, whatever the version in force, and starts on no other.

Only paths that the kernel or Python follow count. A build has many others, as in its source maps.
"""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

import msgspec

from nefia.base.errors import InvalidConfiguration
from nefia.base.text import printable
from nefia.config.files.contents import pieces_of
from nefia.config.files.sets import Entry, is_within

MAX_NAMED = 5
HEAD_BYTES = 8192
"""It holds the first two lines of a script, with a path of any length."""

_RELATIVE_LINK = "make such a symlink relative, or replace it by a copy"
_RELOCATABLE = (
    "install the packages with pip install --target, or into an environment from uv venv "
    "--relocatable, with a Python that each server has"
)
_NOT_EDITABLE = "build without an editable install: add --no-editable to uv sync, or drop -e"

_TRAMPOLINE = re.compile(r"""'''exec' (?:'(/[^']+)'|"(/[^"]+)"|(/\S+))""")
"""pip and uv write this second line where the interpreter's path does not fit after `#!`."""
_QUOTED_PATH = re.compile(r"""['"](/[^'"\n]+)['"]""")
_IMPORTED = re.compile(r"\bimport[ \t]+(\w+)")
_HOME = re.compile(r"(?m)^home *= *(.+)$")


class _Lead(NamedTuple):
    """A file of the build sends a program to `target`."""

    file: str
    target: str
    cure: str


class _DirectoryInfo(msgspec.Struct):
    editable: bool = False


class _DirectUrl(msgspec.Struct):
    """What an installer notes in `direct_url.json` about the origin of a package (PEP 610)."""

    url: str
    dir_info: _DirectoryInfo | None = None


def require_movable(
    entries: Mapping[str, Entry], sources: Iterable[str], listed: Iterable[str]
) -> None:
    """Raise InvalidConfiguration if the `entries` of a build lead to one of its `sources`.

    A path within the `listed` paths of `files:` is on every server, wherever the build was made.
    """
    built_in = {*sources, *_editable_projects(entries)}
    built_in = {form(it) for it in built_in for form in (os.path.normpath, os.path.realpath)}
    copied = [*listed]

    def is_astray(lead: _Lead) -> bool:
        if not os.path.isabs(lead.target) or "\0" in lead.target:
            return False
        target = os.path.normpath(lead.target)
        if any(is_within(target, top) for top in copied):
            return False
        # Its last part is not resolved: the `python` of an environment is a link to the system's.
        directory, name = os.path.split(target)
        real = os.path.join(os.path.realpath(directory), name)
        return any(is_within(path, place) for path in (target, real) for place in built_in)

    astray = [*filter(is_astray, _leads(entries))]
    if not astray:
        return
    # The first file of each kind comes first, so that a hundred scripts hide no `.pth`.
    firsts = {lead.cure: lead for lead in reversed(astray)}
    named = [*dict.fromkeys([*firsts.values(), *astray])][:MAX_NAMED]
    lines = [f"  {printable(it.file, 500)} leads to {printable(it.target, 500)}" for it in named]
    if len(astray) > len(named):
        lines.append(f"  and {len(astray) - len(named)} more")
    what = "the build would run files from the place where it was made, which no other server has:"
    raise InvalidConfiguration("\n".join([what, *lines]), hint="; ".join(firsts))


def _leads(entries: Mapping[str, Entry]) -> Iterator[_Lead]:
    for path, entry in entries.items():
        if entry.kind == "link":
            yield _Lead(path, entry.target, _RELATIVE_LINK)
        elif entry.kind == "directory":
            continue
        elif entry.content.startswith(b"#!"):
            yield from (_Lead(path, each, _RELOCATABLE) for each in _interpreters(entry))
        elif path.endswith("/pyvenv.cfg"):
            yield from (_Lead(path, each, _RELOCATABLE) for each in _HOME.findall(_text(entry)))
        elif path.endswith((".pth", ".egg-link")):
            yield from _search_paths(path, entries)


def _interpreters(script: Entry) -> Iterator[str]:
    head = os.fsdecode(next(iter(pieces_of(script.content)))[:HEAD_BYTES])
    first, _, rest = head.removeprefix("#!").partition("\n")
    yield from first.split()
    if found := _TRAMPOLINE.match(rest):
        yield from filter(None, found.groups())


def _search_paths(path: str, entries: Mapping[str, Entry]) -> Iterator[_Lead]:
    """Yield the lines of a `.pth`, and the paths in the code that it runs at Python's start.

    setuptools, for example, imports a module beside it that maps each package to its source.
    """
    for line in _text(entries[path]).splitlines():
        if not line.startswith(("import ", "import\t")):
            yield _Lead(path, line.rstrip(), _NOT_EDITABLE)
            continue
        yield from (_Lead(path, each, _NOT_EDITABLE) for each in _QUOTED_PATH.findall(line))
        for name in _IMPORTED.findall(line):
            module = os.path.join(os.path.dirname(path), f"{name}.py")
            if module in entries:
                targets = _QUOTED_PATH.findall(_text(entries[module]))
                yield from (_Lead(module, each, _NOT_EDITABLE) for each in targets)


def _editable_projects(entries: Mapping[str, Entry]) -> Iterator[str]:
    """Yield the projects that are installed as editable. They may lie outside of the build."""
    for path, entry in entries.items():
        if path.endswith(".dist-info/direct_url.json"):
            with suppress(ValueError):
                origin = msgspec.json.decode(bytes(entry.content), type=_DirectUrl)
                project = unquote(urlsplit(origin.url).path)
                if origin.dir_info and origin.dir_info.editable and os.path.isabs(project):
                    yield os.path.realpath(project)
                    yield project


def _text(entry: Entry) -> str:
    """PyTorch names its weights `.pth` too, so only the start of a text is read."""
    start = next(iter(pieces_of(entry.content)), b"")
    return "" if b"\0" in start else os.fsdecode(start)
