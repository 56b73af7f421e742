"""Generate the key tables of docs/reference/configuration.md from the schema.

`python -m tools.configuration` rewrites them in place.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

from nefia.config.schema.keys import Items, Kind, Section, Setting, Variants, settings_of, shown
from nefia.config.schema.top_level import Config

PAGE = Path(__file__).parent.parent / "docs/reference/configuration.md"
FIRST_TITLE = "Top level"


def render() -> str:
    """Return one Markdown table for each section, with every key's type, default and meaning."""
    return "\n".join(_tables(FIRST_TITLE, "", settings_of(Config).items()))


def _tables(title: str, prefix: str, settings: Iterable[tuple[str, Setting]]) -> Iterator[str]:
    """Yield the table of one section, and then the tables of the sections inside it."""
    settings = list(settings)
    head = (f"### {title}", "", "| key | type | default | meaning |", "|---|---|---|---|")
    yield "\n".join((*head, *(_row(*each) for each in settings), ""))
    for name, setting in settings:
        path = prefix + name
        match setting.kind:
            case Section(of):
                yield from _tables(f"`{path}`", f"{path}.", settings_of(of).items())
            case Items(of):
                yield from _tables(f"`{path}[]`", f"{path}[].", settings_of(of).items())
            case Variants() as variants:
                yield from _variant_tables(path, variants)


def _variant_tables(path: str, variants: Variants) -> Iterator[str]:
    """List a key that several variants share once, in a table for just those variants."""
    owners: dict[str, list[str]] = defaultdict(list)
    settings: dict[str, tuple[str, Setting]] = {}
    for word, section in variants.classes.items():
        for name, setting in settings_of(section).items():
            if name != variants.by:
                owners[_row(name, setting)].append(word)
                settings[_row(name, setting)] = name, setting
    groups: dict[tuple[str, ...], list[tuple[str, Setting]]] = defaultdict(list)
    for row, words in owners.items():
        groups[tuple(words)].append(settings[row])
    for group, keys in groups.items():
        which = f"every `{variants.by}`"
        if len(group) < len(variants.classes):
            which = " or ".join(f"`{variants.by}: {word}`" for word in group)
        yield from _tables(f"`{path}[]` with {which}", f"{path}[].", keys)


def _row(name: str, setting: Setting) -> str:
    return f"| `{name}` | {setting.kind.description} | {_default(setting)} | {setting.doc} |"


def _default(setting: Setting) -> str:
    if setting.default is None:
        return "required"
    if not isinstance(setting.kind, Kind):
        return "empty"
    return f"`{shown(setting.default)}`"


if __name__ == "__main__":
    introduction, _, _ = PAGE.read_text(encoding="utf-8").partition(f"### {FIRST_TITLE}")
    PAGE.write_text(introduction + render(), encoding="utf-8")
