"""A stage is a few commands, which come in three lengths."""

from __future__ import annotations

import re
import shlex

from attrs import frozen

from tests.release_check.needs import Need

SHORT, NORMAL, FULL = FORMS = ("short", "normal", "full")
LIMIT_MINUTES = {SHORT: 30, NORMAL: 30, FULL: 180}
"""These are multiplied by the number of stages that share the machine."""


@frozen
class Stage:
    """Each template is a module with its arguments, for `python -m`.

    `{a|b|c}` stands for a in the short form, b in the normal and c in the full one, and `{a|b}`
    for `{a|b|b}`. A template that is then empty is left out. `$SEED` depends on the product.
    """

    name: str
    templates: list[str]
    needs: tuple[Need, ...] = ()
    alone: bool = False
    """No other stage may run beside it, since it measures speed or disturbs the whole machine."""

    def commands(self, form: str, seed: int = 0) -> list[list[str]]:
        def choose(match: re.Match[str]) -> str:
            return match[1].split("|")[: FORMS.index(form) + 1][-1]

        lines = (re.sub(r"\{(.*?)\}", choose, each) for each in self.templates)
        return [shlex.split(line.replace("$SEED", str(seed))) for line in lines if line]

    def form(self, asked: str) -> str:
        """Return the form that it runs in, which is the normal one if it has no other."""
        return NORMAL if self.commands(asked) == self.commands(NORMAL) else asked


def shards(
    name: str, count: int, template: str, needs: tuple[Need, ...] = (), alone: bool = False
) -> list[Stage]:
    """Return `count` stages. In the template, `$I` is each one's number, and `$N` the count."""
    template = template.replace("$N", str(count))
    numbers = range(1, count + 1)
    return [Stage(f"{name}-{n}", [template.replace("$I", str(n))], needs, alone) for n in numbers]
