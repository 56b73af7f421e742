"""`nefia tunnel test`: is a real client of the hub for a moment, and says which step fails.

`client` makes the network namespace and its link, `packets` sends from there, `steps` judges the
answers, and `report` has the result.
"""

import re

import click

from nefia.base.errors import EXIT_FAILED, EXIT_REFUSED, InvalidArgument, NefiaError
from nefia.base.text import ip_of, parse_address, quoted
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.hub.probe.report import FAILED, NOT_TESTED, OK, Report, Target
from nefia.cli.options import timeout_option
from nefia.cli.output import line, note, show_data
lazy from nefia.cli.hub.probe.steps import run_test

EXIT_CODES = {OK: 0, FAILED: EXIT_FAILED, NOT_TESTED: EXIT_REFUSED}
_NAME = re.compile(r"(?=.{1,254}\Z)(?:[A-Za-z0-9_-]{1,63}\.)*[A-Za-z0-9_-]{1,63}\.?")


@click.command("test", cls=NefiaCommand)
@click.argument("device", default="")
@click.argument("host", default="", metavar="[HOST[:PORT]]")
@click.option("--service", default="", metavar="NAME", help="The tunnel, if there are several.")
@timeout_option
@pass_setup
def test_path(setup: Setup, device: str, host: str, service: str) -> int:
    """Connect as a client would, and say which step fails.

    With a short-lived key and the group, routes and name servers of DEVICE, this dials the hub,
    resolves a name, connects to HOST and sends full-sized packets. Without DEVICE, it has the
    tunnel's defaults and no group. A single argument is the HOST if it is an IP address or has a
    port.

    Run it as root, best on a standby, whose packets also pass the leader's firewall.
    """
    if not host and (":" in device or ip_of(device)):
        host = device
        device = ""
    report = run_test(setup, service, device, _target(host) if host else None)
    if not show_data(report):
        for text in report.lines():
            line(text)
    return EXIT_CODES[report.result]


def _target(text: str) -> Target:
    """Raises InvalidArgument."""
    host = text.removeprefix("[").removesuffix("]")
    port = None
    if ":" in text and "/" not in text and not ip_of(host):
        try:
            host, port = parse_address(text)
        except ValueError:
            raise InvalidArgument(
                f"{quoted(text)} is not an address or an ASCII name with a port from 1 to 65535",
                hint="write HOST:PORT, such as 192.168.1.20:443 or [fd00::20]:443",
            ) from None
    is_name = _NAME.fullmatch(host) and host.strip("0123456789.")
    if "%" in host or not (ip_of(host) or is_name):
        raise InvalidArgument(
            f"{quoted(text)} is neither an IP address nor a host name",
            hint="write HOST or HOST:PORT, such as 192.168.1.20:443",
        )
    return Target(host, port)


def try_test(setup: Setup, service: str, device: str = "") -> Report:
    """Run a test at the end of another command, which it must not fail."""
    try:
        return run_test(setup, service, device, None)
    except NefiaError as error:
        return Report.not_tested(service, device, error.message)


def note_test(setup: Setup, service: str, device: str = "") -> None:
    """Like `try_test`, and print the result to stderr."""
    for text in try_test(setup, service, device).summary():
        note(text)
