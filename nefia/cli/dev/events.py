"""Prints the events of `nefia dev`."""

import time

from nefia.cli.output import show_event


def say(event: str, sentence: str, **data: object) -> None:
    """Print an event: `sentence` after the time, or with `-o json` its name and `data`."""
    text = f"{time.strftime('%H:%M:%S')}  {sentence}"
    show_event({"event": event, **data, "message": sentence}, text)
