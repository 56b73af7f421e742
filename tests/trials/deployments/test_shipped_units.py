"""A Python application under the shipped units: its smoke test, its bytecode and its console.

Each of them crosses a sandbox: that of the writer, of the daemon or of the guard.
"""

import shlex

from tests.lab.machines.images import scratch
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

SERVICES = """\
services:
  - name: shop
    kind: command
    run: [/usr/bin/python3, -c, "import shop, time; time.sleep(10**6)"]
    validate: [/usr/bin/python3, -c, import shop]
    directory: /srv/shop
    files: [/srv/shop]
    user: nobody
"""
SHOP = """\
import os

try:
    open("/srv/open/order", "w").close()
except OSError:
    pass
"""
COUNT = """\
import os, sys
compiled = []
sys.addaudithook(lambda event, it: event == "compile" and compiled.append(it))
import shop
print("compiled", len(compiled), "as", os.getuid(), "on", os.isatty(os.open("/dev/tty", os.O_RDWR)))
"""
PUSH = "nefia config push --yes --file /srv/shop=/root/dist"


def test_a_smoke_test_bytecode_and_a_console(image, timeouts):
    with scratch() as directory, Site(directory, nspawn(image), count=1) as site:
        [machine] = site.machines
        machine.type("apt-get install --yes --no-install-recommends python3")
        machine.write(YAML, own_config(machine, timeouts))
        form_cluster(machine)
        machine.type("mkdir -m 755 /srv/shop /root/dist && mkdir -m 777 /srv/open")
        set_services(machine, SERVICES)

        machine.write("root/dist/shop.py", "import no_such_package").chmod(0o644)
        assert "No module named 'no_such_package'" in machine.type(PUSH, fails=True)
        machine.write("root/dist/shop.py", SHOP).chmod(0o644)
        machine.type(PUSH)
        assert not (machine.root / "srv/open/order").exists()

        at_leisure(lambda: [*machine.root.glob("srv/shop/__pycache__/*.pyc")], "it is compiled")
        console = shlex.join(["nefia", "service", "exec", "shop", "--", "python3", "-c", COUNT])
        said = machine.type(
            shlex.join(["script", "--quiet", "--return", "-c", console, "/dev/null"])
        )
        assert "compiled 0 as 65534 on True" in said
        machine.type("nefia service exec shop -- touch /tmp/private /var/tmp/lasting")
        machine.type("test ! -e /tmp/private && test -e /var/tmp/lasting")
        assert machine.type("echo piped | nefia service exec shop -- cat").strip() == "piped"
