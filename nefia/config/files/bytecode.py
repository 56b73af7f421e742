"""Compiles the Python among a command's `files:` once, so that no start has to.

Python caches bytecode in `__pycache__` beside each module, where a confined command cannot write.
Nor should it: root's programs would load whatever a broken-into service had put there. So each
server fills those directories itself after an installation, in the background.

That bytecode is *checked*: it has the hash of its source, which Python compares at each import. So
it never stands for another version, whatever the files' times. A module that has none yet is
compiled in memory, as it would be anyway. So nothing waits for this, and its failure is no error.
"""

import json
import os
import re
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from nefia.base.command_runner import CommandRunner
from nefia.base.errors import NefiaError
from nefia.base.scripts import FIRST_LINE_BYTES, head_of
from nefia.base.search_path import SearchPath
from nefia.config.environment import with_usable_env_file
from nefia.config.files.contents import digest_of_content
from nefia.config.files.places import opened, resolve
from nefia.config.files.sets import BYTECODE, Entry, FileSet, entries_of, is_within, rebased
from nefia.config.files.users import ListedFiles
from nefia.config.schema.services import CommandConfig, ServiceConfig
from nefia.config.scripts import MAX_WORDS, scripts_of
from nefia.config.validation.root_only import why_not_root_only

COMPILER = Path(__file__).with_name("bytecode_compiler.py")
TURN = "compiling"
"""The file, among the writer's records, that names the newest compilation. An older one ends."""
COMPILE_SECONDS = 100
"""It is below RuntimeMaxSec= of nefia-files@.service. The next push goes on where this ends."""

_PYTHON = re.compile(r"(python|pypy)[0-9.]*t?")
_WORD = re.compile(r"""[^\s;&|()'"<>`=]+""")
_OPTIMIZING = ("-O", "-OO")


def drop(paths: Iterable[str]) -> None:
    """Delete the bytecode of the modules at these real paths, which are about to change.

    Somebody else may have left bytecode that Python checks only by the second, or not at all.
    """
    modules: defaultdict[str, set[str]] = defaultdict(set)
    for path in paths:
        if path.endswith(".py"):
            directory, name = os.path.split(path)
            modules[directory].add(name.partition(".")[0])
    for directory, names in modules.items():
        with suppress(OSError), opened(Path(directory, BYTECODE)) as cache:
            for name in os.listdir(cache):
                if name.endswith(".pyc") and name.partition(".")[0] in names:
                    with suppress(OSError):
                        os.unlink(name, dir_fd=cache)


def compile_in_background(
    services: Callable[[], Sequence[ServiceConfig]], sets: Sequence[FileSet], records: Path
) -> threading.Thread | None:
    """Begin `compile_installed` in a thread, and return that. Without a module, there is none."""

    def work() -> None:
        with suppress(NefiaError):
            compile_installed(services(), sets, records)

    if not any(_is_module(path, entry) for path, entry in entries_of(sets).items()):
        return None
    thread = threading.Thread(target=work, name="bytecode", daemon=True)
    thread.start()
    return thread


def compile_installed(
    services: Sequence[ServiceConfig], sets: Sequence[FileSet], records: Path | None = None
) -> None:
    """Compile the modules of installed sets that lack their bytecode, for each command's Python."""
    with suppress(OSError, NefiaError):
        work = _modules_by_compiler(services, sets)
        token = secrets.token_hex()
        if work and records:
            (records / TURN).write_text(token)
        turn = str(records / TURN) if records else None
        for compiler, modules in work.items():
            seconds = max(COMPILE_SECONDS // len(work), 1)
            job = {"modules": [*modules], "turn": turn, "token": token, "seconds": seconds}
            # With -I and -S, it runs no code of a virtual environment.
            argv = (*compiler, "-I", "-S", str(COMPILER))
            CommandRunner(argv, {"PATH": os.defpath}, text=json.dumps(job).encode()).run()


def _modules_by_compiler(
    services: Sequence[ServiceConfig], sets: Sequence[FileSet]
) -> dict[tuple[str, ...], dict[tuple[str, str, int], None]]:
    """Return the real path, the digest and the mode of each module, by a Python and its options."""
    modules = {path: entry for path, entry in entries_of(sets).items() if _is_module(path, entry)}
    pushed = [os.path.realpath(top) for each in sets for top in each.paths]
    listed = ListedFiles(services)
    found: defaultdict[tuple[str, ...], dict[tuple[str, str, int], None]] = defaultdict(dict)
    for command in (each for each in services if isinstance(each, CommandConfig)):
        used: dict[tuple[str, str, int], None] = {}
        for top in listed.used_by(command):
            real = str(resolve(top))
            for path in (each for each in modules if is_within(each, top)):
                digest = digest_of_content(modules[path].content).hex()
                used[rebased(path, top, real), digest, modules[path].mode] = None
        for python, *options in _compilers_of(with_usable_env_file(command)) if used else ():
            if _may_run(python, pushed):
                found[python, *options] |= used
    return found


def _is_module(path: str, entry: Entry) -> bool:
    """The Python in an npm package only builds that package."""
    return path.endswith(".py") and entry.kind == "file" and "/node_modules/" not in path


def _may_run(python: str, pushed: Iterable[str]) -> bool:
    """Root runs no interpreter that another user or a build has chosen."""
    if os.geteuid() != 0:
        return True
    return not (any(is_within(python, top) for top in pushed) or why_not_root_only(Path(python)))


def _compilers_of(command: CommandConfig) -> set[tuple[str, ...]]:
    """Return the real path of each Python that the command may run, with its level of -O.

    One too many costs only some disk. For a launcher such as `uv run`, it takes the usual places.
    """
    environment = dict(command.env)
    if environment.get("PYTHONPYCACHEPREFIX"):  # Python then ignores `BYTECODE`.
        return set()
    search = SearchPath.of(environment, command.directory)
    line = [*command.migrate, *command.before_start, *command.run]
    scripts = [each.text() for each in scripts_of(" ".join(line), search) if each.is_shell]
    words = [*islice(dict.fromkeys([*line, *_WORD.findall(" ".join(line + scripts))]), MAX_WORDS)]
    # A worker's `nefia` has a Python of its own, which imports nothing of the service.
    programs = [search.find(word) for word in words if os.path.basename(word) != "nefia"]
    pythons = {python for each in filter(None, programs) for python in _pythons_of(each, search)}
    if not pythons and (usual := search.find(".venv/bin/python") or search.find("python3")):
        pythons = {usual}
    levels = [(), *((option,) for option in _OPTIMIZING if option in words)]
    if (level := environment.get("PYTHONOPTIMIZE", "")) not in ("", "0"):
        levels = [("-OO",) if level == "2" else ("-O",)]
    return {(os.path.realpath(python), *options) for python in pythons for options in levels}


def _pythons_of(program: str, search: SearchPath) -> Iterator[str]:
    """Yield the program if it is a Python, or else the Python that runs it."""
    if _PYTHON.fullmatch(os.path.basename(program)):
        yield program
        return
    head = os.fsdecode(head_of(Path(program), FIRST_LINE_BYTES))
    if head.startswith("#!"):
        for word in head.removeprefix("#!").partition("\n")[0].split():
            if _PYTHON.fullmatch(os.path.basename(word)) and (python := search.find(word)):
                yield python
    scripts = Path(program).parent
    if os.path.exists(scripts.parent / "pyvenv.cfg"):  # A movable script begins as a shell's.
        yield from filter(None, [search.find(str(scripts / "python"))])
