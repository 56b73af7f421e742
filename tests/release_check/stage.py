"""A stage is a few commands, which come in three lengths."""

import re
import shlex

from attrs import evolve, frozen

from tests.release_check.needs import Need

SHORT, NORMAL, FULL = FORMS = ("short", "normal", "full")
LIMIT_MINUTES = {SHORT: 30, NORMAL: 30, FULL: 180}
"""These are multiplied by the number of stages that share the machine."""


@frozen
class Stage:
    """Each template is a module for `python -m`, or the path of a script, with its arguments.

    `{a|b|c}` stands for a in the short form, b in the normal and c in the full one, and `{a|b}`
    for `{a|b|b}`. A template that is then empty is left out. `$SEED` is the first seed.
    """

    name: str
    templates: list[str]
    needs: tuple[Need, ...] = ()
    alone: bool = False
    """No other stage may run beside it, since it measures speed or disturbs the whole machine."""
    form: str = NORMAL

    def commands(self, seed: int = 0) -> list[list[str]]:
        def choose(match: re.Match[str]) -> str:
            return match[1].split("|")[: FORMS.index(self.form) + 1][-1]

        lines = (re.sub(r"\{(.*?)\}", choose, each) for each in self.templates)
        return [shlex.split(line.replace("$SEED", str(seed))) for line in lines if line]

    def in_form(self, form: str) -> Stage:
        """Return the stage in this form, or in the normal one if that is no different."""
        asked = evolve(self, form=form)
        normal = evolve(self, form=NORMAL)
        return normal if asked.commands() == normal.commands() else asked

    def __str__(self) -> str:
        """Return the name that selects the stage in its form, such as `failovers:short`."""
        return self.name if self.form == NORMAL else f"{self.name}:{self.form}"


def shards(
    name: str, count: int, template: str, needs: tuple[Need, ...] = (), alone: bool = False
) -> list[Stage]:
    """Return `count` stages. In the template, `$I` is each one's number, and `$N` the count."""
    template = template.replace("$N", str(count))
    numbers = range(1, count + 1)
    return [Stage(f"{name}-{n}", [template.replace("$I", str(n))], needs, alone) for n in numbers]
