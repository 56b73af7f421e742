"""Debian has BBR only as a module, which the kernel loads only for a process with CAP_NET_ADMIN."""

import subprocess
import sys
from pathlib import Path

from tests.kernel.unit_machine import UnitMachine, needs_guest
from tests.lab.site import Site
from tests.waiting import at_leisure

pytestmark = needs_guest

ASK = "from nefia.net.congestion import why_no_bbr; print(why_no_bbr(), end='')"


def why_not_without_capabilities() -> str:
    argv = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", sys.executable, "-c", ASK]
    return subprocess.check_output(argv, text=True)


def test_the_shipped_unit_gets_bbr_for_its_entries(workdir):
    if not Path("/sys/module/tcp_bbr").exists():  # An earlier test's daemon may have loaded it.
        assert "tcp_bbr" in why_not_without_capabilities()
    with Site(workdir, UnitMachine, count=2) as site:
        site.form()
        first = site.machines[0].host

        def uses_both() -> bool:
            return {"bbr", "cubic"} <= {*first.run("ss", "-Hti", "dport = :9700").split()}

        at_leisure(uses_both, "the entries have BBR, and the heartbeats CUBIC")
    assert why_not_without_capabilities() == "", "once BBR is loaded, every process may use it"
