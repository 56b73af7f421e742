"""A YAML parser that keeps the spelling of numbers and keys.

To ruamel.yaml, 01234, 001234 and +1234 are one number. A service gets each as it is written, so
whatever compares or rewrites nefia.yaml has to tell them apart.
"""

from typing import Any

from attrs import field, frozen
from ruamel.yaml import YAML
from ruamel.yaml.anchor import Anchor
from ruamel.yaml.constructor import RoundTripConstructor
from ruamel.yaml.nodes import ScalarNode
from ruamel.yaml.representer import RoundTripRepresenter

_TAG = "tag:yaml.org,2002:"


@frozen
class Spelled:
    """A number or a date that Python would write in another way."""

    tag: str
    text: str
    anchor_name: str | None = field(eq=False, repr=False)

    def __str__(self) -> str:
        return self.text


class _Constructor(RoundTripConstructor):
    def construct_spelled(self, node: ScalarNode) -> object:
        value = RoundTripConstructor.yaml_constructors[str(node.tag)](self, node)
        if repr(value) == node.value:
            return value
        return Spelled(str(node.tag), node.value, node.anchor)

    def flatten_mapping(self, node: Any) -> Any:
        for key, _ in node.value:
            if str(key.tag) in (f"{_TAG}bool", f"{_TAG}null"):  # A variable may be called NULL.
                key.tag = f"{_TAG}str"
        return super().flatten_mapping(node)


class _Representer(RoundTripRepresenter):
    def represent_spelled(self, value: Spelled) -> ScalarNode:
        anchor: Any = Anchor()
        anchor.value = value.anchor_name
        anchor.always_dump = True
        return self.represent_scalar(
            value.tag, value.text, anchor=anchor if value.anchor_name else None
        )


for _name in ("int", "float", "timestamp"):
    _Constructor.add_constructor(_TAG + _name, _Constructor.construct_spelled)
_Representer.add_representer(Spelled, _Representer.represent_spelled)


def parser() -> YAML:
    yaml = YAML(pure=True)
    yaml.Constructor = _Constructor
    yaml.Representer = _Representer
    return yaml
