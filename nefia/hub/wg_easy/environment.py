"""Reads wg-easy's variables from the output of `env`, an env file or a compose file.

Errors quote no line of a file, since it may hold wg-easy's password.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from ruamel.yaml import YAML

from nefia.base.encodings import ZERO_WIDTH, decode_text
from nefia.base.errors import InvalidArgument
from nefia.base.secret_files import UnusableFile, read_file, why_unusable
from nefia.base.text import listed, quoted

MAX_BYTES = 1 << 20
HOOKS = ("WG_PRE_UP", "WG_POST_UP", "WG_PRE_DOWN", "WG_POST_DOWN")
ASK_THE_CONTAINER = "give the values that wg-easy runs with: docker exec wg-easy env > FILE"

_ASSIGNMENT = re.compile(r"""(?:- |export )?["']?([A-Z][A-Z0-9_]*)\s*[=:](.*)""", re.DOTALL)
_OTHER_ASSIGNMENT = re.compile(r"(?:export )?\w+=.*")
_YAML_START = re.compile(r"""---|%YAML|\{|- |["']?[\w.-]+["']?:(\s|$)""")
_QUOTED = re.compile(r"""(["'])(.*?)\1(?:\s+#[^\n]*)?""", re.DOTALL)
_COMMENT = re.compile(r"[ \t]#.*")
_PLACEHOLDER = re.compile(r"\$[{\w]")


def read_environment(path: Path | None, variables: Iterable[str]) -> dict[str, str]:
    """Return the variables of a file, overridden by those of --var. Raises InvalidArgument."""
    found = _read(path) if path else {}
    for each in variables:
        if not (assignment := _ASSIGNMENT.fullmatch(each)):
            raise InvalidArgument(f"{quoted(each)} sets no variable", hint="write NAME=VALUE")
        found[assignment[1]] = _unquoted(assignment[2])
    return found


def require_values(environment: Mapping[str, str], names: Iterable[str]) -> None:
    """Refuse a placeholder. Compose fills it in from the shell that started it, which is gone."""
    for name in names:
        if _PLACEHOLDER.search(value := environment.get(name, "")):
            raise InvalidArgument(
                f"{name} is {quoted(value)}, a placeholder that only Compose or a shell fills in",
                hint=f"add --var {name}=VALUE, or {ASK_THE_CONTAINER}",
            )


def _read(path: Path) -> dict[str, str]:
    lines = _lines(path)
    first = next((it for it in map(str.strip, lines) if it and not it.startswith("#")), "")
    is_yaml = path.suffix in (".yml", ".yaml") or _YAML_START.match(first)
    if is_yaml and not _OTHER_ASSIGNMENT.fullmatch(first):
        found = _from_compose(path, lines)
    else:
        found = _from_env_file(path, lines)
    if not found:
        raise InvalidArgument(f"{path} sets no variable", hint=ASK_THE_CONTAINER)
    return found


def _lines(path: Path) -> list[str]:
    """A comment may be in any encoding, and a web page leaves odd spaces in what is pasted."""
    try:
        text = decode_text(read_file(path, MAX_BYTES), "replace")
    except (OSError, UnusableFile) as error:
        raise InvalidArgument(f"{path} {why_unusable(error)}") from None
    return ZERO_WIDTH.sub("", text).replace("\N{NO-BREAK SPACE}", " ").splitlines()


def _from_env_file(path: Path, lines: Sequence[str]) -> dict[str, str]:
    """A hook may go on for several lines, as `env` prints one that a compose file has set.

    Those lines may set shell variables, so only another of wg-easy's variables ends a hook.
    """
    found: dict[str, str] = {}
    hook = ""
    for number, line in enumerate((" ".join(each.split()) for each in lines), 1):
        if not line or line.startswith("#"):
            continue
        if assignment := _ASSIGNMENT.fullmatch(_unquoted(line.removeprefix("- "))):
            name = assignment[1]
            found[name] = assignment[2]
            if name.startswith("WG_"):
                hook = name if name in HOOKS else ""
        elif _OTHER_ASSIGNMENT.fullmatch(line):
            continue
        elif hook:
            found[hook] += f"\n{line}"
        elif meant := re.search(r"\bWG_[A-Z_]+", line):
            raise InvalidArgument(
                f"{path}:{number} names {meant[0]}, but does not set it",
                hint=f"write {meant[0]}=VALUE at the start of the line",
            )
    return {name: _unquoted(value) for name, value in found.items()}


def _unquoted(value: str) -> str:
    if in_quotes := _QUOTED.fullmatch(value.strip()):
        return in_quotes[2].strip()
    return _COMMENT.sub("", value).strip()


def _from_compose(path: Path, lines: Sequence[str]) -> dict[str, str]:
    """Read a whole compose file, or the part of one that somebody has cut out."""
    try:
        document = YAML(typ="safe", pure=True).load("\n".join(lines))
    except Exception as error:  # Besides YAMLError, ruamel.yaml lets many built-in errors through.
        mark = getattr(error, "problem_mark", None)
        place = f"{path}:{mark.line + 1}" if mark else path
        hint = f"look there for a tab, an open quote or a repeated key, or {ASK_THE_CONTAINER}"
        raise InvalidArgument(f"{place} is not valid YAML", hint=hint) from None
    if not isinstance(document, dict):
        return _variables(path, document)
    if _is_service(document):
        return _of_service(path, document)
    services = document.get("services", document)
    if isinstance(services, dict) and any(map(_is_service, services.values())):
        return _of_service(path, _wg_easy_among(path, services))
    return _variables(path, document)


def _is_service(section: object) -> bool:
    keys = ("image", "environment", "env_file", "extends")
    return isinstance(section, dict) and any(key in section for key in keys)


def _wg_easy_among(path: Path, services: Mapping[object, object]) -> Mapping[str, object]:
    """Other services have variables of the same names, such as a second VPN's."""
    all_ = {str(name): it for name, it in services.items() if isinstance(it, dict)}
    images = {name: it["image"] for name, it in all_.items() if isinstance(it.get("image"), str)}
    names = (
        [name for name, image in images.items() if "wg-easy" in image]
        or [name for name, it in all_.items() if "WG_HOST" in _own_variables(path, it)]
        or [*all_]
    )
    if len(names) > 1:
        raise InvalidArgument(
            f"{path} has several services that may be wg-easy: {listed(names)}",
            hint=ASK_THE_CONTAINER,
        )
    return all_[names[0]]


def _of_service(path: Path, service: Mapping[str, object]) -> dict[str, str]:
    """As in Compose, `environment` overrides the env files, and a later file an earlier one."""
    if "extends" in service:
        raise InvalidArgument(
            f"wg-easy's service in {path} extends another, which may set variables too",
            hint=ASK_THE_CONTAINER,
        )
    found: dict[str, str] = {}
    entries = service.get("env_file") or []
    for entry in entries if isinstance(entries, list) else [entries]:
        options = entry if isinstance(entry, dict) else {"path": entry}
        if not isinstance(name := options.get("path"), str):
            raise InvalidArgument(f"an env_file in {path} has no path", hint=ASK_THE_CONTAINER)
        if (file := path.parent / name).is_file():
            found |= _from_env_file(file, _lines(file))
        elif options.get("required", True):
            raise InvalidArgument(
                f"{path} takes variables from {quoted(name)}, which is not there",
                hint=f"copy that file too, or {ASK_THE_CONTAINER}",
            )
    return found | _own_variables(path, service)


def _own_variables(path: Path, service: Mapping[str, object]) -> dict[str, str]:
    return _variables(path, service.get("environment"))


def _variables(path: Path, section: object) -> dict[str, str]:
    """Read `environment:`, which is a mapping or a list of NAME=VALUE."""
    if isinstance(section, dict):
        return {str(name): _value(path, str(name), it) for name, it in section.items()}
    found = {}
    for entry in section if isinstance(section, list) else ():
        if not isinstance(entry, str):
            raise InvalidArgument(
                f"{path} has an entry in environment that is not NAME=VALUE",
                hint=f"put an entry with a colon in quotes, or {ASK_THE_CONTAINER}",
            )
        name, equals, value = entry.partition("=")
        found[name.strip()] = _value(path, name, value if equals else None)
    return found


def _value(path: Path, name: str, value: object) -> str:
    if value is None:  # Compose passes on the variable of the shell.
        return f"${{{name}}}"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | dict):
        raise InvalidArgument(
            f"{quoted(name)} in {path} is a list or a mapping", hint="put its value in quotes"
        )
    text = str(value).strip()
    in_quotes = _QUOTED.fullmatch(text)
    return (in_quotes[2] if in_quotes else text).replace("$$", "$")
