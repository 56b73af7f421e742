"""Tests on Debian's own kernel, in a virtual machine. Run as root, with mmdebstrap and qemu.

python -m tests.kernel                            the whole session
python -m tests.kernel tests/kernel -k apparmor   one selection, by pytest's arguments
python -m tests.kernel --shell 'uname -r'         one shell command, in the copy of the checkout
"""

import argparse
import os
import shlex
import shutil
import signal
import sys

from tests.kernel.guest import run_in_guest
from tests.kernel.session import SESSION

PYTEST = (
    *("pytest", "-p", "no:cacheprovider", "-p", "tests.kernel.early_report"),
    *("--timeout=900", "--verbose", "--durations=25"),
    *("-o", f"testpaths={' '.join(SESSION)}"),
)
PROGRAMS = ("mmdebstrap", "qemu-system-x86_64", "mke2fs")


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.kernel",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--shell", metavar="COMMAND", help="run this with bash instead of pytest")
    parser.add_argument(
        "--limit", type=float, default=5400, help="seconds until the guest is ended"
    )
    options, selection = parser.parse_known_args()
    if options.shell and selection:
        parser.error(f"--shell takes one argument; quote it: {shlex.join(selection)}")
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        parser.error(f"not installed: {', '.join(missing)}")
    if os.geteuid() != 0:
        parser.error("building the guest's disks needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that qemu ends with us.
    job = options.shell or shlex.join([*PYTEST, *selection])
    return run_in_guest(job, options.limit)


if __name__ == "__main__":
    sys.exit(main())
