"""Says in one line of the log which exception has happened, and where."""

import sys
import traceback
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

SHOWN_FRAMES = 3


def name_exception(
    _logger: object, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    """A processor for structlog. It leaves out the exception's text, which may quote a secret."""
    if event.pop("exc_info", None) and (error := sys.exception()):
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        frames = traceback.extract_tb(error.__traceback__)[-SHOWN_FRAMES:]
        places = " ".join(f"{Path(each.filename).name}:{each.lineno}" for each in frames)
        event["error"] = f"{type(error).__name__} at {places}"
    return event
