"""Debian's PostgreSQL, MariaDB and Redis on NFS, as docs/guides/databases.md sets them up.

The machines share one /etc, so the page's edits need no push. Each database takes writes all the
time. After each fault, the successor has every write that was acknowledged.
"""

import re
import subprocess
import time

import pytest

from tests import ROOT
from tests.kernel.nas_site import NAS, await_return, nas_site, with_each_fault
from tests.kernel.unit_machine import needs_guest
from tests.lab.services import virtual_ip
from tests.waiting import at_leisure

pytestmark = [needs_guest, pytest.mark.realtime, pytest.mark.timeout(3600)]

PSQL = "setpriv --reuid postgres /usr/lib/postgresql/15/bin/psql -XAtq"
MARIADB = "mariadb --skip-column-names --unbuffered"
UNITS = {"postgresql": "postgresql@15-main", "mysql": "mariadb", "redis": "redis-server"}
CREATE = f"""
{PSQL} -c 'create table t (n int primary key); create extension amcheck'
{MARIADB} -e 'create database d; create table d.t (n int primary key)'
"""
WRITE = {
    "postgresql": ("insert into t values (%d) returning n;", f"{PSQL} -v ON_ERROR_STOP=1"),
    "mysql": ("insert into d.t values (%d) returning n;", MARIADB),
    "redis": ("""eval "redis.call('sadd', 't', ARGV[1]) return ARGV[1]" 0 %d""", "redis-cli"),
}
"""A statement that answers with its number once that is stored, and the program that sends it."""
READ = {
    "postgresql": f"{PSQL} -c 'select n from t'",
    "mysql": f"{MARIADB} -e 'select n from d.t'",
    "redis": "redis-cli smembers t",
}
CHECK = f"""
setpriv --reuid postgres /usr/lib/postgresql/15/bin/pg_amcheck --heapallindexed postgres
{MARIADB} -e 'check table d.t extended' | grep -w OK
"""
CHECK_STOPPED = f"""
cd {NAS}/redis/appendonlydir && redis-check-aof appendonly.aof.manifest
innochecksum {NAS}/mysql/d/t.ibd
/usr/lib/postgresql/15/bin/pg_controldata {NAS}/postgresql/15/main | grep 'state: *shut down'
"""
COPY_SECONDS = 600
WRITES_PER_ROUND = 10_000
WRITE_PAUSE_SECONDS = 0.3


def move_to_the_share(machine):
    """Run the page's own block, without mosquitto."""
    page = (ROOT / "docs/guides/databases.md").read_text()
    [block] = re.findall(r"```sh\n(cp -a /var/lib/postgresql.*?)```", page, re.DOTALL)
    machine.host.shell(
        re.sub(r" \S*mosquitto\S*", "", block),
        "printf 'appendonly yes\\nappendfsync always\\n' >> /etc/redis/redis.conf",
        seconds=COPY_SECONDS,
    )


class Writers:
    """A client of each database on the leader. `acknowledged` has what they were told."""

    def __init__(self, directory):
        self._directory = directory
        self._rounds = 0

    def start(self, machine):
        self._rounds += 1
        first = self._rounds * WRITES_PER_ROUND
        for name, (statement, client) in WRITE.items():
            log = self._directory / f"{name}.{self._rounds}"
            loop = (
                f'n={first}; while printf "$0\\n" $n; do n=$((n+1)); sleep {WRITE_PAUSE_SECONDS}; '
                f"done | {client} 2>&1 | grep --line-buffered -m 200 . > {log}"
            )
            machine.host.keep("sh", "-c", loop, statement)
            at_leisure(lambda: log.exists() and len(numbers(log.read_text())) > 3, name)  # noqa: B023

    def acknowledged(self, name):
        return {n for log in self._directory.glob(f"{name}.*") for n in numbers(log.read_text())}


def numbers(text):
    return {int(line) for line in text.splitlines() if line.isdecimal()}


def require_all(machine, writers, when):
    for name, read in READ.items():
        acknowledged = writers.acknowledged(name)
        lost = acknowledged - numbers(machine.host.shell(read))
        assert not lost, f"{name} has lost writes after {when}"
    machine.host.shell(CHECK)


@with_each_fault
def test_each_acknowledged_write_is_kept(workdir, faults_by_name):
    with nas_site(workdir) as (site, _server):
        first = site.machines[0]
        move_to_the_share(first)
        print("The data is on the share.")
        for machine in site.machines:
            drop_ins = f"{first.root}/etc/systemd/system/redis-server.service.d"
            if machine is not first:
                subprocess.run(
                    ["cp", "-a", drop_ins, machine.root / "etc/systemd/system"], check=True
                )
            machine.host.shell(
                "install -d -o postgres /run/postgresql", "install -d -o mysql /run/mysqld"
            )
        services = [
            {"name": name, "kind": "systemd", "unit": unit, "shared_data": [f"{NAS}/{name}"]}
            for name, unit in UNITS.items()
        ]
        site.configure(services=[virtual_ip(), *services])
        site.cluster.form()
        site.leader().accept_data()
        old = site.serving()
        print(f"{old} serves.")
        old.host.shell(CREATE)
        writers = Writers(workdir)

        for name, fault in faults_by_name.items():
            writers.start(old)
            began = time.monotonic()
            with fault(old):
                new = site.serving(but=old)
                print(f"{name}: {new} serves after {time.monotonic() - began:.1f} s")
                writers.start(new)
            await_return(old)
            require_all(new, writers, name)
            print(f"{name}: no write is lost")
            old = new

        # Only a fresh start reads everything from the share again.
        for name in UNITS:
            old.ok("service", "stop", name)
        old.host.shell(CHECK_STOPPED)
        for name in UNITS:
            old.ok("service", "start", name)
        require_all(site.serving(), writers, "a restart")
        print({name: len(writers.acknowledged(name)) for name in UNITS})
