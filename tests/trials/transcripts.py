"""Writes down what a person is told on one day, and compares that with fixtures/ordinary-days.

To write those files again, run the tests with NEFIA_RECORD=1. Times and durations are left out.
"""

import os
import re
from difflib import unified_diff
from textwrap import indent

from tests.alerts.servers import WebServer
from tests.diagnosis.advice import unconditional_steps
from tests.waiting import at_leisure
from tools.debian_package import ROOT

TRANSCRIPTS = ROOT / "fixtures/ordinary-days"
VARYING = {
    r"\d{4}-\d\d-\d\dT[\d:.]+Z|\d+ \w{3} \d{4}, [\d:]+ UTC": "TIME",
    r"(?<![\w.])(\d+m)?\d+(\.\d+)? ?m?s\b|(?<![\w.])\d+m\b": "N s",
    # A dead host is first silent, and has no route once the kernel has given up on ARP.
    r"it did not answer within N s|No route to host": "LINK ERROR",
}


class Transcript:
    """`chat` gets the alerts of a cluster that is called office."""

    def __init__(self, chat: WebServer) -> None:
        self._chat = chat
        self._parts: list[str] = []
        self._alerts_read = len(chat.posts)

    def step(self, what: str) -> None:
        self._parts.append(f"## {what}")

    def note(self, door: str, text: str) -> None:
        assert unconditional_steps(text) == [], door
        self._parts.append(f"{door}:\n{indent(_steady(text).strip() or '(nothing)', '    ')}")

    def alerts(self, *titles: str) -> list[str]:
        """Wait for as many messages as there are titles, and return them. No other may come."""

        def new() -> list[str]:
            return self._chat.posts[self._alerts_read :]

        at_leisure(lambda: len(new()) >= len(titles), f"the chat has {titles}")
        posts = [each.replace("\r", "") for each in new()]
        self._alerts_read += len(posts)
        found = [_steady(each.partition("\n")[0]) for each in posts]
        assert found == [f"office: {it}" for it in titles], "\n\n".join(posts)
        self.note("the alerts", "\n\n".join(posts))
        return posts

    def compare(self, name: str) -> None:
        file = TRANSCRIPTS / f"{name}.txt"
        text = "\n\n".join(self._parts) + "\n"
        if os.environ.get("NEFIA_RECORD"):
            TRANSCRIPTS.mkdir(exist_ok=True)
            file.write_text(text)
        changes = list(unified_diff(file.read_text().splitlines(), text.splitlines(), lineterm=""))
        assert not changes, "\n".join(changes)  # pytest would cut its own comparison short.


def _steady(text: str) -> str:
    for pattern, placeholder in VARYING.items():
        text = re.sub(pattern, placeholder, text)
    return text
