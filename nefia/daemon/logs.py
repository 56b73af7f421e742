"""Sets up a node's log: key=value lines, shorter ones for the journal, or JSON."""

import logging
from collections.abc import Mapping, MutableMapping
from typing import Any, TextIO, cast

import structlog

from nefia.base.log_exceptions import name_exception
from nefia.base.log_format import (
    HEAD,
    LogFormat,
    choose_log_format,
    in_order,
    journal_head,
    without_head,
)
from nefia.base.log_messages import message_field
from nefia.base.text import without_controls
from nefia.daemon.log_writer import LogWriter

LOGGER = "nefia"
"""The root of nefia's loggers in `logging`."""


def add_message(
    _logger: object, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    """Add the event's readable message as its last field, unless it has one."""
    return event if "message" in event else {**event, **message_field(event["event"])}


def printable_values(
    _logger: object, _method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    return {name: _without_controls(value) for name, value in event.items()}


def _without_controls(value: Any) -> Any:
    if isinstance(value, str):
        return without_controls(value)
    if isinstance(value, list | tuple):
        return [_without_controls(each) for each in value]
    if isinstance(value, dict):
        return {_without_controls(key): _without_controls(each) for key, each in value.items()}
    return value


def renderer_for(environ: Mapping[str, str]) -> structlog.typing.Processor:
    """Return the processor that formats an event as a line. `GuardLog` writes the same format."""
    form = choose_log_format(environ)
    if form is LogFormat.JSON:
        encoded = structlog.processors.JSONRenderer()
        return lambda logger, method, event: encoded(logger, method, in_order(event))
    if form is LogFormat.JOURNAL:
        details = structlog.processors.LogfmtRenderer(bool_as_flag=False)
        return lambda logger, method, event: (
            journal_head(event) + str(details(logger, method, without_head(event)))
        ).rstrip()
    return structlog.processors.LogfmtRenderer(key_order=HEAD, bool_as_flag=False)


def configure(environ: Mapping[str, str]) -> None:
    """Log one line for each event to standard error."""
    writer = LogWriter()
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            name_exception,
            add_message,
            writer.note_event,
            printable_values,
            renderer_for(environ),
        ],
        wrapper_class=structlog.make_filtering_bound_logger("info"),
        logger_factory=structlog.WriteLoggerFactory(file=cast(TextIO, writer)),
        cache_logger_on_first_use=True,
    )


def configure_for_program(environ: Mapping[str, str]) -> None:
    """Set up the log of an embedded node, unless its program has configured structlog.

    structlog's defaults draw a traceback with rich. That shows the local variables, and blocks the
    event loop for about as long as a lease lasts.
    """
    if structlog.is_configured():
        return
    if logging.getLogger(LOGGER).hasHandlers():
        structlog.configure(
            processors=[add_message, printable_values, _as_logging_call], logger_factory=_logger
        )
    else:
        configure(environ)
        # A cached logger would ignore a configuration that the program makes later.
        structlog.configure(cache_logger_on_first_use=False)


def _logger(name: str = LOGGER, *_: object) -> logging.Logger:
    return logging.getLogger(name)


def _as_logging_call(
    logger: object, method: str, event: MutableMapping[str, Any]
) -> tuple[tuple[str], dict[str, Any]]:
    """Return the arguments for a method of `logging`, whose handlers add the time and the level."""
    exc_info = event.pop("exc_info", None)
    name = event.pop("event", "")
    details = structlog.processors.LogfmtRenderer(bool_as_flag=False)(logger, method, event)
    return (f"{name} {details}".rstrip(),), {"exc_info": exc_info}
