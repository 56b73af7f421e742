"""Certificates from nefia's own CA renew themselves, and no others do."""

import os
from datetime import timedelta

import pytest

from nefia.base.errors import NoLeader, NotMember, TLSFailed
from nefia.tls import own_ca
from nefia.tls.certificates import describe, make_ca, make_node
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA_KEY, KEY, write_files
from nefia.tls.own_ca import is_due, own_issuer, parse_certificate
from tests.tls.certificates import bake, write
from tests.tls.cluster import (
    DUE,
    LIFETIME,
    ago,
    error_of,
    new_ca,
    soon,
    tls_cluster,
    write_credentials,
)

pytestmark = [pytest.mark.simulated, pytest.mark.slow]

NOW = timedelta()


def is_fresh(member):
    return not is_due(member.daemon._credentials.in_use, ago(NOW))


@pytest.mark.release
async def test_all_renew_through_a_follower_once_it_has_the_ca_key():
    async with tls_cluster(age=DUE, holder=None) as cluster:
        leader, _, holder = cluster.members
        keys = [member.contents()[KEY] for member in cluster.members]
        await soon(lambda: all("has the CA key" in member.warning for member in cluster.members))
        term = leader.node.status().term
        write_files(holder.directory, {CA_KEY: cluster.ca.key})
        await soon(lambda: all(is_fresh(each) and not each.warning for each in cluster.members))
        for member, key in zip(cluster.members, keys, strict=True):
            assert member.contents()[KEY] == key
            assert own_ca.lifetime_of(member.credentials.path[0]) == LIFETIME
            assert (CA_KEY in member.contents()) == (member is holder)
            assert member.node.status().ca_key_on == holder.id
        await cluster.require_connected()
        assert (leader.node.leads, leader.node.status().term) == (True, term)

        await holder.kill()
        await soon(lambda: "no reachable member has the CA key" in leader.warning)


@pytest.mark.release
async def test_a_key_that_the_leader_has_not_seen_is_renewed():
    """The leader's connections to a member outlast a change of that member's key."""
    async with tls_cluster(holder=1) as cluster:
        member = cluster.members[2]
        write_credentials(member.directory, cluster.ca, member.id, DUE)
        await member.daemon._credentials.reload("a new key")
        # These clusters warn at once, even while a reload reconnects to the CA key's holder.
        await soon(lambda: not is_due(member.credentials, ago(NOW)))
        assert not member.warning


async def test_only_the_current_key_of_a_current_member_is_renewed():
    async with tls_cluster(age=DUE, holder=1, formed=False) as cluster:
        for member in cluster.members:
            member.configure(tls_auto_renew=False)
        before = [member.contents() for member in cluster.members]
        await cluster.form()
        leader, holder, third = cluster.members

        def renew(pem):
            return holder.ask("renew_certificate", certificate=pem.decode())

        current = third.files.cert.read_bytes()
        renewed = parse_certificate((await renew(current))["certificate"].encode())
        assert own_ca.key_of(renewed) == third.key
        stray = make_node(cluster.ca, third.id, LIFETIME, ago(DUE)).certificate
        assert "another key" in (await error_of(renew(stray))).message
        stranger = make_node(cluster.ca, "node-9", LIFETIME, ago(DUE)).certificate
        assert isinstance(await error_of(renew(stranger)), NotMember)
        assert isinstance(await error_of(renew(b"junk")), TLSFailed)

        await leader.ask("remove_peer", id=third.id, revoke=True)
        assert isinstance(await error_of(renew(current)), NotMember)
        await leader.ask("add_peer", id=third.id, addr=third.address, preflight=False, wait=False)
        await soon(lambda: holder.node.replica.raft.log.configuration.get(third.id))
        assert "revoked" in (await error_of(renew(current))).message

        await leader.kill()
        assert isinstance(await error_of(renew(leader.files.cert.read_bytes())), NoLeader)
        assert [member.contents() for member in cluster.members] == before


@pytest.mark.release
async def test_a_ca_key_that_belongs_elsewhere_is_missed_only_if_a_member_had_it():
    async with tls_cluster(ca=new_ca("nefia"), age=DUE, holder=None) as cluster:
        first = cluster.members[0]
        search = first.daemon._provisioner.certificates._search
        await search.search([each.id for each in cluster.members], first.credentials.cas[0])
        assert not first.warning
        write_files(first.directory, {CA_KEY: cluster.ca.key})
        await soon(lambda: is_fresh(first))
        (first.directory / CA_KEY).unlink()
        await soon(lambda: "has the CA key" in first.warning)


def test_a_certificate_is_due_at_half_of_its_life_unless_its_ca_ends_with_it(tmp_path):
    ca = new_ca()
    loaded = load_credentials(write_credentials(tmp_path, ca, "a"))
    assert not is_due(loaded, ago(-LIFETIME * 0.49))
    assert is_due(loaded, ago(-LIFETIME * 0.56))
    ending = make_ca("nefia a", LIFETIME / 2, ago(NOW))
    assert not is_due(load_credentials(write_credentials(tmp_path, ending, "a")), ago(-LIFETIME))


def test_the_ca_renews_neither_early_nor_another_cas_certificate():
    ca, other = new_ca(), new_ca()
    young = parse_certificate(make_node(ca, "a", LIFETIME, ago(NOW)).certificate)
    with pytest.raises(TLSFailed, match="not due"):
        own_ca.renew(ca, young, "a", ago(NOW))
    with pytest.raises(TLSFailed, match="not issued by nefia with this member's CA key"):
        own_ca.renew(other, young, "a", ago(-DUE))
    with pytest.raises(TLSFailed, match="issued to b"):
        own_ca.renew(ca, young, "b", ago(-DUE))


def test_a_certificate_of_another_program_is_not_nefias_own(tmp_path):
    loaded = load_credentials(write(tmp_path, bake("both", "a")))
    assert own_issuer(loaded.certificate, loaded.cas) is None


@pytest.fixture
def due(tmp_path):
    ca = new_ca()
    files = write_credentials(tmp_path, ca, "a", DUE)
    return ca, files, load_credentials(files).certificate


@pytest.mark.parametrize("fault", ["key", "ca", "future", "past", "combined", "replaced"])
def test_a_node_keeps_its_file_rather_than_install_a_bad_renewal(due, fault):
    ca, files, old = due
    start = {"future": ago(-DUE), "past": ago(2 * LIFETIME)}.get(fault, ago(NOW))
    pem = own_ca.certify(new_ca() if fault == "ca" else ca, old, "a", LIFETIME, start)
    if fault == "key":
        pem = make_node(ca, "a", LIFETIME, start).certificate
    elif fault == "combined":
        files.cert.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    elif fault == "replaced":
        write_credentials(files.cert.parent, ca, "a")
    before = files.cert.read_bytes()
    with pytest.raises(TLSFailed):
        own_ca.install(files, "a", old, parse_certificate(pem), ago(NOW))
    assert files.cert.read_bytes() == before


def test_a_renewal_keeps_a_symlink_and_the_files_mode_and_group(due):
    ca, files, old = due
    target = files.cert.rename(files.cert.with_name("elsewhere.pem"))
    files.cert.symlink_to(target)
    target.chmod(0o640)
    group = 4711 if os.geteuid() == 0 else os.getegid()
    os.chown(target, -1, group)
    new = parse_certificate(own_ca.renew(ca, old, "a", ago(NOW)))
    own_ca.install(files, "a", old, new, ago(NOW))
    assert files.cert.is_symlink()
    assert (target.stat().st_mode & 0o777, target.stat().st_gid) == (0o640, group)
    assert load_credentials(files).path[0] == describe(new)
