"""Real daemons, whose OpenSSL sees the wrong date too. The simulator has many more cases."""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from nefia.tls.certificates import CA_LIFETIME, NODE_LIFETIME, make_ca, make_node
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, TlsFiles, write_files
from tests import faked_time
from tests.lab.cluster import Cluster
from tests.lab.daemon import PATIENT, Daemon
from tests.processes import free_ports
from tests.waiting import until

pytestmark = [
    pytest.mark.skipif(not faked_time.LIBRARY, reason="needs libfaketime"),
    pytest.mark.realtime,
]


def new_cluster(workdir: Path) -> Cluster:
    """The first node has the CA key."""
    now, daemons = datetime.now(UTC) - timedelta(minutes=1), []
    ca = make_ca("nefia node-1", CA_LIFETIME, now)
    for number, port in enumerate(free_ports(3), 1):
        name = f"node-{number}"
        pair, etc = make_node(ca, name, NODE_LIFETIME, now), workdir / f"{name}-tls"
        write_files(etc, {CA: ca.certificate, CERT: pair.certificate, KEY: pair.key})
        faked_time.set_offset(etc / "clock", 0)
        variables = faked_time.environment(faked_time.LIBRARY, etc / "clock")
        # The fork server would take a plain `env`, and a forked process loads no library.
        prefix = ("/usr/bin/env", *map("=".join, variables.items()))
        tls = TlsFiles(etc / CERT, etc / KEY, etc / CA)
        daemons.append(
            Daemon(workdir, name, f"127.0.0.1:{port}", raft=PATIENT, prefix=prefix, tls=tls)
        )
    write_files(workdir / "node-1-tls", {CA_KEY: ca.key})
    return Cluster(daemons)


def file_of(daemon: Daemon, name: str) -> Path:
    return daemon.config.with_name(f"{daemon.node_id}-tls") / name


def restart(daemons: Iterable[Daemon], *, days: int) -> None:
    for daemon in daemons:
        daemon.kill()
        faked_time.set_offset(file_of(daemon, "clock"), days)
    for daemon in daemons:
        daemon.start()


def is_well(daemon: Daemon) -> bool:
    status = daemon.ask("status") or {}
    codes = (each["code"] for each in status.get("remarks", ()))
    return status.get("healthy", False) and not any(c.startswith("certificate_") for c in codes)


def test_wrong_dates_lock_no_member_out_and_let_no_revoked_node_in(workdir: Path) -> None:
    with new_cluster(workdir) as cluster:
        first, second, third = daemons = cluster.form().daemons
        before = [file_of(each, CERT).read_bytes() for each in daemons]

        restart([second], days=400)
        until(lambda: "400 days ahead" in (second.ask("status") or {}).get("warning", ""), "warns")
        until(lambda: all(map(is_well, daemons)), "the other voters overrule one clock")

        third.kill()
        cluster.lead_with(first)
        removed = first.cli("cluster", "remove-peer", "--id", third.node_id, "--revoke")
        assert removed.returncode == 0, removed.stderr
        assert "CA key" not in removed.stderr.partition("is revoked")[0]
        tried = first.cli("cluster", "remove-peer", "--id", first.node_id, "--dry-run")
        assert "node-1 is the only member with the CA key" in tried.stderr

        third.start()
        restart(daemons, days=400)
        until(lambda: is_well(first) and is_well(second), "two come back after 400 days off")
        until(lambda: "was revoked" in (third.ask("status") or {}).get("warning", ""), "refused")
        renewed = [file_of(each, CERT).read_bytes() not in before for each in daemons]
        assert renewed == [True, True, False]

        third.kill()
        restart([first, second], days=0)
        until(lambda: is_well(first) and is_well(second), "they come back at the right date")
        assert [file_of(each, CERT).read_bytes() for each in daemons] == before
