"""A condition's title and fact as the portal shows them."""

from nefia.api.conditions import Condition
from nefia.api.public import public_fact, public_title
from nefia.api.remarks.causes import IsDrained
from nefia.base.text import names_node


def title_of(condition: Condition) -> str:
    return _worded(public_title(condition), condition)


def fact_of(condition: Condition) -> str:
    return _worded(public_fact(condition), condition)


def in_portal_words(text: str) -> str:
    """Say "maintenance" for a drain, which the portal may have begun.

    The cause itself names an operator, and must keep its words because older members parse them.
    """
    return text.replace(str(IsDrained()), "it is in maintenance")


def _worded(text: str, condition: Condition) -> str:
    """Name the machine, and begin with a capital unless a name comes first."""
    text = in_portal_words(text)
    if condition.node_id and not names_node(text, condition.node_id):
        return f"{condition.node_id}: {text}"
    first_word = text.partition(" ")[0]
    is_name = not first_word.isalpha() or first_word in ("nefia", *condition.data.values())
    return text if is_name else text[:1].upper() + text[1:]
