"""Runs a rule's command for a sample event."""

import json

from nefia.base.clock import TrioNodeClock
from nefia.config.schema.reactor import ExecConfig, parse_template
from nefia.services.reactor.actions import Commands
from nefia.services.reactor.events import parse_event
from tests.services.reactor.driving import EVENT

EVENT_VALUE, EVENT_TEXT = parse_event(json.dumps(EVENT))


def shell(script: str, *arguments: str, timeout: float = 10.0) -> ExecConfig:
    words = ("/bin/sh", "-c", script.replace("$", "$$"), "sh", *arguments)
    return ExecConfig(run=tuple(parse_template(word) for word in words), timeout=timeout)


async def run(action: ExecConfig, **environment: str) -> str:
    result = await Commands(TrioNodeClock()).run(action, EVENT_VALUE, EVENT_TEXT, environment)
    return str(result["output"])
