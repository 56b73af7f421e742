"""A shop that keeps its orders in PostgreSQL, the Debian on which it runs, and its customer."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.lab.machines.images import cached_layer, package_layer, run_in, scratch
from tests.lab.machines.nspawn import base_image, nspawn
from tests.lab.network import VIRTUAL_IP
from tests.lab.procedures import YAML, form_cluster, own_config
from tests.lab.site import Site
from tests.opened import Opened
from tests.trials.data.shop import type_block
from tests.trials.databases.servers import SECONDS
from tests.trials.databases.steps import PIN, with_version
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure, repeating

PACKAGES = "etcd-server openssl patroni postgresql python3-etcd"
"""Those of docs/guides/patroni.md."""
INSTALL = f"""set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
apt-get install --yes --no-install-recommends {PACKAGES} gunicorn python3-psycopg2
rm /usr/sbin/policy-rc.d
"""
"""The policy keeps the servers from starting outside a machine."""
APPLICATION = """
import os
from contextlib import closing

import psycopg2


def order():
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as database:
        with database, database.cursor() as cursor:
            cursor.execute("create table if not exists orders (id serial primary key)")
            cursor.execute("insert into orders default values returning id")
            return cursor.fetchone()[0]


def application(environ, start_response):
    try:
        number = order()
    except psycopg2.Error:
        start_response("503 Service Unavailable", [])
        return []
    start_response("200 OK", [])
    return [str(number).encode()]
"""
"""Each request is an order. Like most programs, it makes its tables in an empty database."""
PINNED = """\
services:
  - name: vip
    kind: address
    address: 192.0.2.10/24
  - name: postgresql
    kind: systemd
    unit: postgresql@15-main
    files: [/etc/postgresql]
    data: [/var/lib/postgresql]
  - name: shop
    kind: command
    run: [/srv/shop/venv/bin/gunicorn, --bind, "0.0.0.0:8000", shop.wsgi]
    directory: /srv/shop
    user: shop
    env: {DATABASE_URL: "postgresql:///shop"}
    check_tcp: "127.0.0.1:8000"
"""
CREATE = "cd / && runuser -u postgres -- sh -c 'createuser shop && createdb --owner shop shop'"


@contextmanager
def shop_site(release: str, image: Path, timeouts: dict[str, str]) -> Iterator[Site]:
    """Three machines with the packages and the shop's code, in a cluster without services."""
    base = base_image(release)
    # nefia's package adds to /etc/passwd too, so this layer has to be made above it.
    packages = cached_layer(
        package_layer(base), "orders", INSTALL.encode(), lambda it: run_in(it, INSTALL), below=base
    )
    with scratch() as directory, Site(directory, nspawn(Path(f"{packages}:{image}"))) as site:
        for machine in site.machines:
            machine.write("srv/shop/shop/wsgi.py", APPLICATION)
            machine.type("useradd --system shop && ln -s /usr /srv/shop/venv")
        site.machines[0].write(YAML, own_config(site.machines[0], timeouts))
        form_cluster(*site.machines)
        site.healthy()
        yield site


def pin_shop(site: Site, more: str = "") -> None:
    """Run the shop with Debian's own PostgreSQL on the first machine. `more` follows `PINNED`."""
    for machine in site.machines:
        machine.type("systemctl disable --now etcd")  # Only Patroni needs it.
    holder = site.machines[0]
    at_leisure(lambda: holder.succeeds("pg_isready"), "Debian has started it", SECONDS)
    holder.type(CREATE)
    set_services(holder, with_version(holder, PINNED + more))
    type_block(holder, PIN)


def stored_orders(machine) -> list[int]:
    psql = "cd / && runuser -u postgres -- psql -tAc 'select id from orders order by id' shop"
    return [*map(int, machine.run("sh", "-c", psql).stdout.split())]


class Customer(Opened):
    """Orders at the virtual IP. While it is entered, it does so without a pause."""

    def __init__(self, site: Site) -> None:
        self.orders: list[int] = []
        """The numbers that the shop has acknowledged."""
        self.longest_pause = 0.0
        """The longest time between two of them, in seconds."""
        self._served_at = time.monotonic()
        self._host = site.add_host(100)

    def open(self, stack: ExitStack) -> None:
        stack.enter_context(repeating(self.try_to_order, 0.2))

    def try_to_order(self) -> int | None:
        return self._host.call(self._order)

    def order(self) -> int:
        """Try until the shop takes one order, and return its number."""
        return at_leisure(self.try_to_order, "the shop takes an order", SECONDS, pause=0.5)

    def await_orders(self) -> None:
        enough = len(self.orders) + 5
        at_leisure(lambda: len(self.orders) >= enough, "the shop takes orders", SECONDS)

    def _order(self) -> int | None:
        try:
            with closing(HTTPConnection(VIRTUAL_IP, 8000, timeout=2)) as connection:
                connection.request("GET", "/")
                answer = connection.getresponse()
                body = answer.read()
        except OSError, HTTPException:
            return None
        if answer.status != 200 or not body:
            return None
        now = time.monotonic()
        self.longest_pause = max(self.longest_pause, now - self._served_at)
        self._served_at = now
        self.orders.append(int(body))
        return self.orders[-1]
