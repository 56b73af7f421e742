"""Each supported dnsmasq gets only the options that it knows."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from nefia.hub.dns import dnsmasq
from nefia.hub.dns.resolvers import hidden_subdomains
from nefia.state.records import NamedAddresses, TunnelDns


@pytest.fixture
def install(tmp_path: Path, monkeypatch):
    """Put a program on a PATH without apt. Like dnsmasq before 2.90, it lacks two options."""

    def write(version: str) -> None:
        program = tmp_path / "dnsmasq"
        program.write_text(
            f"#!{shell}\necho 'Dnsmasq version {version}  Copyright (c) 2000-2021'\n"
            'case "$*" in *no-ident*|*max-tcp-connections*) exit 1; esac\n'
        )
        program.chmod(0o755)

    shell = shutil.which("sh")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(dnsmasq, "USER", "root")
    return write


async def test_that_of_rhel_9_runs_and_its_one_limit_is_named(install):
    install("2.85")
    names = (NamedAddresses(each, ("10.1.0.20",)) for each in ("files", "wiki.example.com"))
    dns = TunnelDns("wg0", "10.77.0.1", "vpn.internal", ("10.1.0.53",), servers=(*names,))

    assert dnsmasq.why_not_installed() == ""
    assert (await hidden_subdomains(Mock(), dns)).names == "wiki.example.com"


def test_a_machine_without_apt_is_told_its_own_package(install):
    assert "missing; install the package dnsmasq," in dnsmasq.why_not_installed()
    install("2.79")
    assert "older than 2.85; install a current package dnsmasq," in dnsmasq.why_not_installed()
