"""Finds the steps in a text that could do harm to a reader who follows them without a thought."""

import re

DESTRUCTIVE = re.compile(
    r"\b(remove|remove-peer|delete|empty|replace|restore|recover|reboot|kill|cancel|revoke|unname"
    r"|rotate-ca|confirm-losses|from a backup|(make|create) a new CA|FORWARD DROP)\b(?!-)",
    re.IGNORECASE,
)
CONDITION = re.compile(r"\b(if|once|when|unless)\b", re.IGNORECASE)
NO_STEP = re.compile(
    r"\b(delete nothing|nefia (cluster recover|restore) (left|has))", re.IGNORECASE
)


def unconditional_steps(text: str) -> list[str]:
    """Return the sentences that remove, restore or replace before they say when that applies."""
    found = []
    for sentence in re.split(r"(?<=\.)\s|\n", NO_STEP.sub("", text)):
        step = DESTRUCTIVE.search(sentence)
        if step and not CONDITION.search(sentence[: step.start()]):
            found.append(sentence)
    return found
