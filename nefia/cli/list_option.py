"""An option whose value is a list."""

from collections.abc import Callable
from typing import Any

import click


def list_option[F: Callable[..., Any]](
    name: str, metavar: str, parse: Callable[[str], object], meaning: str
) -> Callable[[F], F]:
    """Declare an option that may be repeated, or have several values with commas.

    Its value is None if it is not given, and empty for an empty argument.
    """

    def values(
        _: click.Context, __: click.Parameter, texts: tuple[str, ...]
    ) -> tuple[str, ...] | None:
        words = [word for text in texts for word in text.replace(",", " ").split()]
        try:
            return tuple([str(parse(word)) for word in words]) if texts else None
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(name, multiple=True, metavar=metavar, callback=values, help=meaning)
