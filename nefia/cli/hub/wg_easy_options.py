"""The options of the commands that read wg-easy's data."""

from pathlib import Path

import click

env_option = click.option(
    "--env",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="wg-easy's env file or compose file. Version 14 keeps its settings there.",
)
variables_option = click.option(
    "--var", "variables", multiple=True, metavar="NAME=VALUE", help="One of those variables."
)
