"""Credentials are judged by a handshake, wherever they are loaded or written."""

from datetime import UTC, datetime, timedelta

import pytest
from attrs import evolve

from nefia.api.remarks.daemon import CaExpiring
from nefia.base.errors import TLSFailed
from nefia.tls import own_ca
from nefia.tls.certificates import KeyPair, describe, make_node, private_key_pem
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA as CA_FILE
from nefia.tls.keystore import CA_KEY, write_files
from tests.cli.fake_daemon import run
from tests.tls.certificates import write
from tests.tls.chains import ANY, CA, CLIENT, NODE, SERVER, Chain, issue

DAY = timedelta(days=1)
FOR_SERVERS = evolve(CA, usages=(SERVER,))
LIMITED = "may not issue certificates for both serverAuth and clientAuth"

UNUSABLE = [
    (Chain(intermediate=FOR_SERVERS), f"its CA certificate CN=intermediate {LIMITED}"),
    (Chain(root=evolve(CA, usages=(CLIENT,))), f"its CA certificate CN=root {LIMITED}"),
    (Chain(root=evolve(CA, path_length=0), intermediate=CA), "allows fewer intermediate CAs"),
    (Chain(root=evolve(CA, critical="names")), "name constraints do not permit"),
    (Chain(root=evolve(CA, key="RSA-1024")), "ca key too small"),
    (Chain(node=evolve(NODE, key="RSA-1024")), "ee key too small"),
    (Chain(node=evolve(NODE, key="secp256k1")), "TLS 1.3 cannot sign with its type of key"),
    (Chain(node=evolve(NODE, critical="unknown")), "has an unknown critical extension"),
    (Chain(node=evolve(NODE, signature="forged")), "has a signature that its CA did not make"),
]


@pytest.mark.parametrize(("chain", "why"), UNUSABLE)
@pytest.mark.parametrize("days", [NODE.days, (-9, -2), (5, 9)])
def test_a_chain_that_cannot_connect_is_refused_with_the_cause(tmp_path, chain, why, days):
    files = evolve(chain, node=evolve(chain.node, days=days)).write(tmp_path, "node-1")
    with pytest.raises(TLSFailed, match=why) as caught:
        load_credentials(files, "node-1")
    assert caught.value.message.startswith(f"{files.cert} would keep the node from connecting")


@pytest.mark.parametrize(
    "chain",
    [
        Chain(intermediate=evolve(CA, usages=(SERVER, CLIENT))),
        Chain(node=evolve(NODE, key="Ed448", usages=(ANY,), key_usage=None)),
        Chain(root=evolve(CA, days=(-9, -2)), intermediate=evolve(CA, days=(5, 9))),
    ],
)
def test_unusual_chains_and_wrong_dates_pass(tmp_path, chain):
    path = load_credentials(chain.write(tmp_path, "node-1"), "node-1").path
    assert (path[0].subject, path[-1].subject) == ("CN=node-1", "CN=root")


def test_cert_issue_writes_no_certificate_that_cannot_connect(tmp_path):
    ca = issue(FOR_SERVERS, "root")
    write_files(tmp_path, {CA_FILE: ca.pem, CA_KEY: private_key_pem(ca.key)})
    refused = run("cert", "issue", "--node", "node-1", "--directory", str(tmp_path))
    assert refused.exit_code == 6
    assert LIMITED in refused.stderr
    assert not (tmp_path / "node-1").exists()


def with_copies(directory, *copies):
    """Write a node's files, whose CA file has these copies of one CA."""
    roots = [issue(each, "root") for each in copies]
    own = issue(NODE, "node-1", roots[0])
    pair = KeyPair(own.pem, private_key_pem(own.key))
    write_files(directory, {CA_KEY: private_key_pem(roots[0].key)})
    return write(directory, pair, ca=b"".join(each.pem for each in roots))


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (evolve(CA, days=(-900, -2)), CA),
        (evolve(CA, days=(-900, 5)), CA),
        (evolve(CA, days=(-900, 5)), evolve(CA, days=(4, 1000))),
        (evolve(FOR_SERVERS, days=(-900, -2)), CA),
    ],
    ids=["expired", "expiring", "renewed ahead", "expired and limited"],
)
def test_a_renewed_ca_counts_beside_its_old_copy(tmp_path, old, new, order):
    credentials = load_credentials(with_copies(tmp_path, *[old, new][::order]))
    now = datetime.now(UTC)
    assert credentials.warning(now) is None
    assert credentials.warning(now + 10 * DAY) is None
    assert credentials.notice(now) is None
    assert credentials.expires_at == credentials.path[0].not_after


@pytest.mark.parametrize("new", [evolve(FOR_SERVERS, days=(4, 1000)), evolve(CA, days=(9, 1000))])
def test_a_copy_that_cannot_take_over_hides_no_warning(tmp_path, new):
    credentials = load_credentials(with_copies(tmp_path, evolve(CA, days=(-900, 5)), new))
    assert isinstance(credentials.warning(datetime.now(UTC)), CaExpiring)


def test_the_renewed_copy_of_a_ca_signs(tmp_path):
    files = with_copies(tmp_path, evolve(CA, days=(-900, -2)), CA)
    now = datetime.now(UTC).replace(microsecond=0)
    whole_file = KeyPair(files.ca.read_bytes(), (tmp_path / CA_KEY).read_bytes())
    for ca in (own_ca.load_ca(files), whole_file):
        issued = own_ca.parse_certificate(make_node(ca, "node-2", 90 * DAY, now).certificate)
        assert describe(issued).not_after == now + 90 * DAY
