"""`python -m nefia.portal LAUNCH`, which the guard runs. LAUNCH is a `Launch` in JSON."""

import sys

from nefia.base.footprint import import_structlog_without_rich
from nefia.portal.process import lower_priority

lower_priority()  # The imports below are most of the work of a start.
import_structlog_without_rich()

from nefia.portal.server import main  # noqa: E402

sys.exit(main(sys.argv[1]))
