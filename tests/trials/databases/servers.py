"""The four databases of docs/guides/databases.md, and a client for each that counts its writes."""

import threading
from contextlib import ExitStack, suppress
from itertools import count

from attrs import frozen

from tests.opened import Opened
from tests.trials.programs.steps import processes_in
from tests.waiting import at_leisure, repeating

SECONDS = 180
WRITE_SECONDS = 1.0
PSQL = "cd / && runuser -u postgres -- psql -tAc"
# mosquitto sends all retained messages before the first new one, at which mosquitto_sub exits.
RETAINED = """
while sleep 0.1; do mosquitto_pub -t orders/end -m end; done >/dev/null 2>&1 &
trap "kill $!" EXIT
mosquitto_sub -t 'orders/#' --retained-only
"""


@frozen
class Server:
    name: str
    unit: str
    """A pattern, since PostgreSQL's has its version."""
    directory: str
    create: str
    write: str
    """It stores the number `{0}`, and succeeds only if the server has acknowledged that."""
    read: str
    """It prints the stored numbers."""
    syncs: bool = True
    """What it has acknowledged is in its files."""

    def processes(self, machine):
        with suppress(OSError):  # A cgroup has gone while it was listed.
            return processes_in([*machine.system_slice.glob(f"**/{self.unit}.service")])
        return set()


SERVERS = (
    Server(
        "postgresql",
        unit="postgresql@*-main",
        directory="/var/lib/postgresql",
        create=f"{PSQL} 'create table orders (id int)'",
        write=f"{PSQL} 'insert into orders values ({{0}})'",
        read=f"{PSQL} 'select id from orders'",
    ),
    Server(
        "mariadb",
        unit="mariadb",
        directory="/var/lib/mysql",
        create="mariadb -e 'create database shop; create table shop.orders (id int)'",
        write="mariadb -e 'insert into shop.orders values ({0})'",
        read="mariadb -Ne 'select id from shop.orders'",
    ),
    Server(
        "redis",
        unit="redis-server",
        directory="/var/lib/redis",
        create="redis-cli -e ping",
        write="redis-cli -e rpush orders {0}",
        read="redis-cli -e lrange orders 0 -1",
    ),
    Server(
        "mosquitto",
        unit="mosquitto",
        directory="/var/lib/mosquitto",
        create="mosquitto_pub -t ping -n",
        write="mosquitto_pub -q 1 -r -t orders/{0} -m {0}",
        read=RETAINED,
        syncs=False,
    ),
)


class Writer(Opened):
    """While entered, it writes to each machine on which its server has a process."""

    def __init__(self, site, server):
        self.server = server
        self.acknowledged = set()
        self._site = site
        self._numbers = count(1)
        self._lock = threading.Lock()

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(repeating(self._write_where_it_runs, WRITE_SECONDS))

    def running(self):
        """Check twice, because one pass could see the server both before and after its move."""
        first = [each for each in self._site.powered if self.server.processes(each)]
        return [each for each in first if self.server.processes(each)]

    def _write_where_it_runs(self):
        for machine in self.running():
            self.write(machine)

    def write(self, machine):
        """Return whether the server there has acknowledged one more number."""
        with self._lock:
            number = next(self._numbers)
            if is_acknowledged := machine.succeeds(self.server.write.format(number)):
                self.acknowledged.add(number)
        return is_acknowledged

    def await_write(self, machine):
        what = f"{self.server.name} takes a write on {machine}"
        at_leisure(lambda: self.write(machine), what, SECONDS, pause=0.5)

    def lost(self, machine):
        """Return the acknowledged numbers that the server there lacks."""
        acknowledged = self.acknowledged.copy()
        stored = machine.run("sh", "-c", self.server.read).stdout.split()
        return acknowledged - set(map(int, stored))
