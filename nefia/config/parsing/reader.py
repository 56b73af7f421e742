"""Parses nefia.yaml into values by key, and reports every error with its line.

The file is read as YAML nodes, not as Python values, because a node knows its line and its tag, and
duplicate keys remain visible.
"""

import re
import threading
import unicodedata
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NoReturn, assert_never
lazy from difflib import get_close_matches

lazy from ruamel.yaml import YAML
lazy from ruamel.yaml.error import MarkedYAMLError
lazy from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
lazy from ruamel.yaml.reader import ReaderError

from nefia.base.encodings import TYPOGRAPHIC_QUOTES, NotText, decode_text, invisible_character
from nefia.base.errors import InvalidConfiguration, Permission
from nefia.base.text import MAX_SHOWN_CHARACTERS, InvalidValue, format_size, is_printable, printable
from nefia.config.report import MAIN_FILE, Report
from nefia.config.schema.keys import (
    AnyKind,
    Items,
    Kind,
    Pairs,
    Scalar,
    Section,
    Setting,
    Texts,
    Unusual,
    Variants,
    all_settings,
    settings_of,
    shown,
)
from nefia.config.schema.top_level import KINDS, Config

MAX_CONFIG_BYTES = 64 * 1024

Values = dict[str, Any]
"""The values of a section by key, with a nested dict for a subsection. Absent and invalid keys are
left out."""

MAX_DEPTH = 32
"""The deepest nesting that is parsed. nefia.yaml needs far less."""
_KEEPALIVED_KEYS = {
    "rise": "can_run_successes",
    "fall": "can_run_failures",
    "weight": "can_run_weight",
}
_TAG_PREFIX = "tag:yaml.org,2002:"
_SPACE = "[ \t\u00a0\u2007\u202f]"
_AROUND_KEY = re.compile(
    rf"^(?:(?!\t){_SPACE})*(?:-{_SPACE}++)*(?:[\w.<-]++:{_SPACE}++)?"
    rf"|(?<!{_SPACE}){_SPACE}++(?=\r?$)",
    re.MULTILINE,
)
"""Matches the start of a line up to its value, such as ` - key: `, and the spaces at its end."""
_expanding = threading.Lock()
"""Threads share the nodes of `_root_of`, and none may see a mapping that is half expanded."""


def read_file(path: Path, report: Report) -> Values:
    """Return the values in the file at `path`, with relative paths made absolute, and its `text`.

    Raises InvalidConfiguration or Permission if the file cannot be parsed at all. Every other error
    goes to `report`.
    """
    return parse_text(_read_text(path, report), report)


def parse_text(text: str, report: Report) -> Values:
    """Like `read_file`, for the result of `yaml_text`."""
    document = _compose(text, report)
    values = {} if document is None else _section(Config, document, "", report)
    return values | {"text": text}


def read_other(of: type, report: Report, max_bytes: int) -> Values:
    """Like `read_file`, for another file, whose keys `of` declares. It must not be empty."""
    document = _compose(_read_text(report.path, report, max_bytes), report)
    if document is None or _is_null(document):
        report.fail(f"is empty; is this {report.subject}?")
    return _section(of, document, "", report)


def _read_text(path: Path, report: Report, max_bytes: int = MAX_CONFIG_BYTES) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(max_bytes + 1)
    except PermissionError as error:
        raise Permission(
            f"{path}: this user may not read it",
            hint="run nefia as the user that owns the file, or let this user read it",
        ) from error
    except OSError as error:
        raise InvalidConfiguration(f"{path}: cannot be read: {error.strerror}") from error
    if len(content) > max_bytes:
        report.fail(f"is larger than {format_size(max_bytes)}; is this {report.subject}?")
    try:
        return yaml_text(content)
    except NotText as error:
        report.fail(f"{error}; save the file as UTF-8", error.line)


def yaml_text(content: bytes) -> str:
    """Decode a nefia.yaml, with plain spaces around its keys and at line ends. Raises NotText.

    Text from a web page has non-breaking spaces, and ruamel.yaml rejects a tab after a colon, which
    YAML allows. A tab in the indentation remains an error, since its width is unknown.
    """

    def plain(found: re.Match[str]) -> str:
        return re.sub(_SPACE, " ", found[0])

    return _AROUND_KEY.sub(plain, decode_text(content))


def _fail_on_syntax(text: str, error: MarkedYAMLError, report: Report) -> NoReturn:
    """Report the parser's own problem and lines, but not its snippet, which may hold a secret."""
    last = error.problem_mark.line + 1 if error.problem_mark else 1
    lines = re.split(r"\r\n?|\n", text)
    # Nobody would find these by looking. The parser often notices a mistake one line late.
    for number, line in [*enumerate(lines[:last], 1)][-2:]:
        if number == last and re.match(r" *\t", line):
            report.fail("is indented with a tab; use spaces", number)
        if stray := invisible_character(line.replace("\t", "")):
            report.fail(f"is not valid YAML: the line has {stray}; retype it", number)
    # An unquoted password that begins with * or ! is read as an alias or a tag.
    problem = re.sub(r"(alias|handle) .*", r"\1", error.problem or "")
    context = ""
    if error.context and error.context_mark:
        context = f"{error.context} from line {error.context_mark.line + 1}, "
    report.fail(
        f"is not valid YAML: {context}{printable(problem)}; check the quotes, brackets and "
        "indentation up to this line, and that a space follows each colon",
        last,
    )


@lru_cache(4)
def _root_of(text: str) -> Node | None:
    """A push loads the same few texts dozens of times. Only `_entries` changes the nodes."""
    yaml = YAML(typ="rt", pure=True)
    yaml.composer.warn_double_anchors = False
    _bound_depth(yaml.composer)
    root: Node | None = yaml.compose(text)
    return root


def _compose(text: str, report: Report) -> Node | None:
    """Return the root node of the only document, or None if it is empty."""
    try:
        root = _root_of(text)
    except MarkedYAMLError as error:
        _fail_on_syntax(text, error, report)
    except ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        report.fail(f"has the control character U+{error.character:04X}; remove it", line)
    except ValueError, OverflowError:
        # ruamel.yaml raises these for an escape that is out of range for `chr`.
        report.fail("has an escape beyond \\U0010FFFF; remove it")
    except AssertionError:  # It asserts that a %YAML line names 1.1 or 1.2.
        report.fail("names an unknown version of YAML; remove the %YAML line")
    except RecursionError:
        report.fail(f"is nested too deeply; is this {report.subject}?")
    return root


def _bound_depth(composer: Any) -> None:
    """Raise RecursionError beyond `MAX_DEPTH` levels, since ruamel.yaml slows down with depth."""
    compose = composer.compose_node
    depth = 0

    def compose_shallow(parent: object, index: object) -> object:
        nonlocal depth
        if depth == MAX_DEPTH:
            raise RecursionError
        depth += 1
        node = compose(parent, index)
        depth -= 1
        return node

    composer.compose_node = compose_shallow


def _section(of: type, node: Node, key: str, report: Report) -> Values:
    """Parse a mapping whose keys the class `of` declares. `key` is the mapping's dotted name."""
    # A key that is a keyword of Python is declared with a final underscore.
    settings = {name.removesuffix("_"): each for name, each in settings_of(of).items()}
    values: Values = {}
    for name, value in _pairs(node, key, settings, report):
        inner = _joined(key, name)
        try:
            values[name] = _value(settings[name].kind, value, inner, report)
        except ValueError as error:
            report.add(inner, str(error))
    for name, setting in settings.items():
        inner = _joined(key, name)
        if setting.default is None and inner not in report.lines and not report.is_faulty(key):
            report.add(inner, f"is missing; write `{name}:` and the {setting.kind.description}")
    return values


def _pairs(
    node: Node, key: str, settings: dict[str, Setting], report: Report
) -> Iterator[tuple[str, Node]]:
    """Yield each known key of a section once, with the node of its value."""
    if _is_null(node):
        return
    if not isinstance(node, MappingNode):
        report.add(key, f"{'' if key else 'the file '}{_why_no_section(node, 'key')}")
        return
    for name_node, value in _entries(node):
        line = name_node.start_mark.line + 1
        written = name_node.value if isinstance(name_node, ScalarNode) else "?"
        name = _intended(written, settings)
        inner = _joined(key, name)
        if stray := _odd_character(written):
            # It counts as the intended key, so that no other error follows from its absence.
            report.add(inner, f"has {stray} in its name; retype the key", line)
            if name in settings and report.lines.setdefault(inner, line) == line:
                yield name, value
        elif name not in settings:
            report.add(inner, f"unknown key; {_suggest_key(name, settings, report)}", line)
        elif inner in report.lines:
            first = report.lines[inner]
            report.add(inner, f"appears twice; it is already on line {first}", line)
        else:
            report.lines[inner] = line
            yield name, value


def _odd_character(key: str) -> str | None:
    """Name an invisible or non-ASCII character in a key, or return None if it has neither."""
    odd = next((character for character in key if not character.isascii()), None)
    if (stray := invisible_character(key)) or odd is None:
        return stray
    return f"the character U+{ord(odd):04X} ({unicodedata.name(odd, 'unnamed').lower()})"


def _intended(key: str, known: Iterable[str]) -> str:
    """For a key with odd characters, return the closest `known` key. A plain key stays."""
    if _odd_character(key) is None:
        return printable(key)

    plain = printable(re.sub("[^!-~]", "", key))
    return next(iter(get_close_matches(plain, known, n=1)), plain or "?")


def _why_no_section(node: Node, word: str, *, is_secret: bool = False) -> str:
    text = node.value if isinstance(node.value, str) else ""
    if stray := invisible_character(text.replace("\n", "")):
        return f"has {stray} where a {word} should be; retype the line"
    if re.match(r"\w+:\S", text):
        return f"has no space after the colon of its first {word}; write `{word}: value`"
    what = "a single value" if is_secret and text else _describe_node(node)
    return f"is {what}; write `{word}: value` lines"


def _value(kind: AnyKind, node: Node, key: str, report: Report) -> object:
    """Convert a node. Raises ValueError if this value itself is invalid."""
    match kind:
        case Section(of):
            return _section(of, node, key, report)
        case Items():
            return tuple(
                _section(kind.of, item, inner, report)
                for inner, item in _items(node, kind.limit, key, report)
            )
        case Variants():
            return tuple(
                _variant(kind, item, inner, report)
                for inner, item in _items(node, kind.limit, key, report)
            )
        case Texts():
            return tuple(
                _convert(item, kind.of) for _, item in _items(node, kind.limit, key, report)
            )
        case Pairs():
            return tuple(_named_values(kind, node, key, report))
        case Kind() if kind.most > 1 and isinstance(node, SequenceNode):
            # A list of one is that value, so that nodes which write it either way agree.
            given = tuple(filter(None, _several(kind, node, key, report)))
            return given if len(given) > 1 else next(iter(given), None)
        case Kind():
            value = _convert(node, kind)
            # A path is relative to the file, since a daemon's working directory is arbitrary.
            return report.path.absolute().parent / value if isinstance(value, Path) else value
        case _:
            assert_never(kind)


def _several(kind: Kind, node: Node, key: str, report: Report) -> Iterator[object]:
    for inner, item in _items(node, kind.most, key, report):
        try:
            yield _convert(item, kind)
        except ValueError:
            report.lines[key] = report.lines[inner]  # The error gets the line of its item.
            raise


def _named_values(
    kind: Pairs, node: Node, key: str, report: Report
) -> Iterator[tuple[str, object]]:
    """Yield the user-chosen names of a mapping with their values. Invalid ones are reported."""
    if _is_null(node):
        return
    if not isinstance(node, MappingNode):
        raise InvalidValue(_why_no_section(node, "name", is_secret=kind.of.is_secret))
    if len(_entries(node)) > kind.limit:
        raise InvalidValue(f"has {len(node.value)} names; write at most {kind.limit}")
    for number, (name_node, value) in enumerate(_entries(node)):
        name = name_node.value if isinstance(name_node, ScalarNode) else ""
        inner = _joined(key, printable(name))
        line = name_node.start_mark.line + 1
        if kind.of.is_secret and node.flow_style and number and _is_null(value):
            # In `{PASSWORD: abc,def}`, the second name is the rest of the password.
            report.add(key, "has a name without a value; quote a value that has a comma", line)
        elif kind.of.is_secret and (glued := re.match(r"(\w*)[=:]", name)):
            report.add(
                _joined(key, glued[1]), "has its value in its name; write `name: value`", line
            )
        elif not name or not is_printable(name):
            cause = f": it has {invisible_character(name)}" if name else ""
            report.add(inner, f"is not a name{cause}; write printable text", line)
        elif inner in report.lines:
            first = report.lines[inner]
            report.add(inner, f"appears twice; it is already on line {first}", line)
        else:
            report.lines[inner] = line
            try:
                yield name, _value(kind.of, value, inner, report)
            except ValueError as error:
                report.add(inner, str(error))


def _items(node: Node, limit: int, key: str, report: Report) -> Iterator[tuple[str, Node]]:
    """Yield each item of a list with its full key."""
    nodes = _elements(node)
    if len(nodes) > limit:
        raise InvalidValue(f"has {len(nodes)} items; write at most {limit}")
    for number, item in enumerate(nodes):
        inner = f"{key}[{number}]"
        report.lines[inner] = item.start_mark.line + 1
        yield inner, item


def _variant(kind: Variants, node: Node, key: str, report: Report) -> Values:
    """Parse a section whose class is chosen by its `by` key. Without that, nothing is checked."""
    name = _joined(key, kind.by)
    wanted = f"write one of {', '.join(kind.classes)}"
    if not (isinstance(node, MappingNode) or _is_null(node)):
        report.add(key, _why_no_section(node, "key"))
        return {}
    for key_node, value in _entries(node) if isinstance(node, MappingNode) else []:
        if isinstance(key_node.value, str) and _intended(key_node.value, [kind.by]) == kind.by:
            of = kind.classes.get(str(value.value))
            if of is not None:
                return _section(of, node, key, report)
            report.lines[name] = key_node.start_mark.line + 1
            stray = _odd_character(value.value) if isinstance(value.value, str) else None
            why = f"has {stray}" if stray else "is unknown"
            report.add(name, f"{shown(str(value.value))} {why}; {wanted}")
            return {}
    report.add(name, f"is missing; {wanted}")
    return {}


def _entries(node: Node) -> list[tuple[Node, Node]]:
    with _expanding:
        return _expanded(node, depth=0)


def _expanded(node: Node, depth: int) -> list[tuple[Node, Node]]:
    """Return the keys and values of a mapping, including those from a merge key `<<`.

    The mapping's own keys win, then those that are merged first. The result is stored in the node,
    so a mapping that is merged many times is expanded only once.
    """
    entries: list[tuple[Node, Node]] = []
    merged: list[Node] = []
    for name, value in node.value:
        sources = value.value if isinstance(value, SequenceNode) else [value]
        is_merge = str(name.tag) == _TAG_PREFIX + "merge" and depth < MAX_DEPTH
        if is_merge and all(isinstance(each, MappingNode) for each in sources):
            merged += sources
        else:
            entries.append((name, value))
    node.value = entries
    for source in dict.fromkeys(merged):
        names = {_name_of(name) for name, _ in entries}
        entries += [each for each in _expanded(source, depth + 1) if _name_of(each[0]) not in names]
    return entries


def _name_of(key: Node) -> object:
    return key.value if isinstance(key.value, str) else key


def _convert(node: Node, kind: Kind) -> object:
    """Convert a scalar. Digits such as 01234 stay text if the key takes text. Raises ValueError."""
    value = _scalar(node, kind)
    if getattr(node, "style", None) is None:
        _refuse_paste_errors(node.value, kind)
    if type(value) is int and str(value) != node.value:
        with suppress(ValueError):
            return (kind.from_digits or kind.convert)(node.value)
    return kind.convert(value)


def _refuse_paste_errors(unquoted: str, kind: Kind) -> None:
    """Raise ValueError for what a word processor or a web page has put around a value."""
    what = "the value" if kind.is_secret else shown(unquoted)
    if stray := invisible_character(unquoted[:1] + unquoted[-1:]):
        raise InvalidValue(f"{what} has {stray}; retype the value")
    is_quoted = unquoted.startswith(TYPOGRAPHIC_QUOTES) and unquoted.endswith(TYPOGRAPHIC_QUOTES)
    if is_quoted and not kind.is_free_text:
        raise InvalidValue(f'{what} is in typographic quotes; use plain ones (")')


def _elements(node: Node) -> list[Node]:
    if _is_null(node):
        return []
    if not isinstance(node, SequenceNode):
        raise InvalidValue(f"is {_describe_node(node)}; write a list")
    elements: list[Node] = node.value
    return elements


def _scalar(node: Node, kind: Kind) -> Scalar:
    """Return the Python value of a scalar node. Raises ValueError for any other node."""
    if _is_null(node):
        raise InvalidValue(f"has no value; write one ({kind.description})")
    if not isinstance(node, ScalarNode):
        raise InvalidValue(f"is {_describe_node(node)}; write a single value ({kind.description})")
    # ruamel.yaml marks where a folded value had its line breaks.
    text: str = node.value.replace("\a", "") if node.style == ">" else node.value
    tag = str(node.tag)
    match tag.removeprefix(_TAG_PREFIX):
        case "str":
            return text
        case "bool" if text.lower() in ("true", "false"):
            return text.lower() == "true"
        case "int" if re.fullmatch(r"[-+]?\d+", text) and len(text) <= MAX_SHOWN_CHARACTERS:
            return int(text)
    return Unusual(f"{tag} {text}" if tag.startswith("!") else text)


def _is_null(node: Node) -> bool:
    return str(node.tag) == _TAG_PREFIX + "null"


def _describe_node(node: Node) -> str:
    match node:
        case MappingNode():
            return "a section"
        case SequenceNode():
            return "a list"
    return f"the single value {shown(node.value)}"


def _joined(key: str, name: str) -> str:
    return f"{key}.{name}" if key else name


def _suggest_key(name: str, settings: dict[str, Setting], report: Report) -> str:
    """Suggest a key: the same name elsewhere, a similar one here, or a similar one elsewhere."""
    if report.subject != MAIN_FILE:
        return f"the keys here are {', '.join(settings)}"
    if name in settings_of(Config):
        return f'did you mean "{name}" at the top level?'
    if "start_timeout" in settings:  # The section is a service.
        if name in _KEEPALIVED_KEYS:
            return f'did you mean "{_KEEPALIVED_KEYS[name]}"?'
        kinds = [kind for kind, of in KINDS.items() if name in settings_of(of)]
        if kinds:
            return f"only services of kind {' or '.join(kinds)} have it"
    elsewhere = {key.rpartition(".")[2]: key for key, _ in all_settings(Config)}
    if name in elsewhere:
        return f'did you mean "{elsewhere[name]}"?'
    if near := get_close_matches(name, settings, n=1):
        return f'did you mean "{near[0]}"?'
    if near := get_close_matches(name, elsewhere, n=1):
        return f'did you mean "{elsewhere[near[0]]}"?'
    return f"the keys here are {', '.join(settings)}"
