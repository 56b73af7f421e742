"""`nefia cert`: the files that it writes, their modes, and its refusals."""

import json
import re
import stat
from pathlib import Path

import pytest
from click.testing import Result

from nefia.base.errors import EXIT_FAILED, EXIT_PERMISSION, EXIT_USAGE, TLSFailed
from nefia.tls.context import require_working_files
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, TlsFiles
from tests.cli.fake_daemon import run
from tests.tls.certificates import SIGNERS, Recipe, bake, signer


def done(*arguments: str) -> Result:
    result = run(*arguments)
    assert result.exit_code == 0, result.stderr
    return result


@pytest.fixture
def ca_dir(tmp_path: Path) -> Path:
    """A directory with a CA."""
    directory = tmp_path / "pki"
    done("cert", "ca", "--directory", str(directory))
    return directory


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_lifetime_may_be_minutes(ca_dir: Path) -> None:
    issue = ("cert", "issue", "--node", "a", "--directory", str(ca_dir), "--lifetime")
    assert run(*issue, "59s").exit_code == EXIT_USAGE
    done(*issue, "2m")
    own = load_credentials(TlsFiles(*(ca_dir / "a" / name for name in (CERT, KEY, CA)))).path[0]
    assert (own.not_after - own.not_before).total_seconds() == 120


def test_a_daemon_accepts_the_generated_files(ca_dir: Path) -> None:
    result = done("cert", "issue", "--node", "node-1", "--directory", str(ca_dir))
    node = ca_dir / "node-1"
    assert str(node / CERT) in result.stdout
    assert "/etc/nefia" in result.stderr
    load_credentials(TlsFiles(node / CERT, node / KEY, node / CA), "node-1")


def test_keys_are_for_their_owner_only(ca_dir: Path) -> None:
    done("cert", "issue", "--node", "node-1", "--directory", str(ca_dir))
    assert mode(ca_dir / CA_KEY) == mode(ca_dir / "node-1" / KEY) == 0o600
    assert mode(ca_dir / "node-1") == 0o700
    assert mode(ca_dir / CA) == mode(ca_dir / "node-1" / CERT) == 0o644


def test_nothing_is_replaced_unasked(ca_dir: Path) -> None:
    issue = ("cert", "issue", "--node", "node-1", "--directory", str(ca_dir))
    done(*issue)
    before = (ca_dir / "node-1" / CERT).read_bytes()
    refused = run(*issue)
    assert refused.exit_code == EXIT_FAILED
    assert f"{ca_dir / 'node-1' / KEY} already exists" in refused.stderr
    assert "Nothing was changed" in refused.stderr
    assert (ca_dir / "node-1" / CERT).read_bytes() == before
    done(*issue, "--replace")
    assert (ca_dir / "node-1" / CERT).read_bytes() != before


def test_a_replaced_certificate_keeps_the_mark_of_a_witness(ca_dir: Path) -> None:
    def is_marked_after(*options: str) -> bool:
        done("cert", "issue", "--node", "w", "--directory", str(ca_dir), *options)
        files = TlsFiles(cert=ca_dir / "w" / CERT, key=ca_dir / "w" / KEY, ca=ca_dir / CA)
        return load_credentials(files).path[0].is_witness

    assert is_marked_after("--witness")
    assert is_marked_after("--replace")
    assert not is_marked_after("--replace", "--no-witness")
    assert not is_marked_after("--replace")


def test_a_ca_is_never_replaced(ca_dir: Path) -> None:
    before = (ca_dir / CA_KEY).read_bytes()
    assert run("cert", "ca", "--directory", str(ca_dir)).exit_code == EXIT_FAILED
    assert (ca_dir / CA_KEY).read_bytes() == before


@pytest.mark.parametrize(
    ("arguments", "code", "why"),
    [
        (("issue", "--node", "a/b"), EXIT_USAGE, "is not a node id"),
        (("issue", "--node", "node-1"), EXIT_FAILED, "there is no CA in"),
        (("issue",), EXIT_USAGE, "Missing option '--node'"),
        (("issue", "--node", "n", "--days", "0"), EXIT_USAGE, "'--days'"),
        (("ca", "--name", ""), EXIT_USAGE, "--name"),
        (("ca", "--directory", "/proc/nowhere"), EXIT_PERMISSION, "cannot be written to"),
        (("inspect", "no-such-file"), EXIT_PERMISSION, "cannot be read: No such file"),
    ],
)
def test_refused_arguments(
    arguments: tuple[str, ...], code: int, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run("cert", *arguments)
    assert result.exit_code == code, result.stderr
    assert why in result.stderr
    assert "Traceback" not in result.stderr


def test_a_node_cannot_sign(ca_dir: Path) -> None:
    done("cert", "issue", "--node", "node-1", "--directory", str(ca_dir))
    node = ca_dir / "node-1"
    (node / CERT).rename(node / CA)
    (node / KEY).rename(node / CA_KEY)
    result = run("cert", "issue", "--node", "node-2", "--directory", str(node))
    assert result.exit_code == EXIT_PERMISSION
    assert "is not a CA certificate" in result.stderr


def test_inspect(ca_dir: Path) -> None:
    done("cert", "issue", "--node", "node-1", "--directory", str(ca_dir), "--days", "10")
    shown = done("cert", "inspect", str(ca_dir / "node-1" / CERT)).stdout
    assert re.search(r"^Subject: +CN=node-1$", shown, re.MULTILINE)
    assert re.search(r"^Node IDs: +node-1$", shown, re.MULTILINE)
    assert re.search(r"^For Nodes: +true$", shown, re.MULTILINE)
    assert re.search(r"^Extended Key Usages: +clientAuth, serverAuth$", shown, re.MULTILINE)
    assert "PRIVATE" not in shown


def test_inspect_says_why_a_certificate_is_no_nodes(ca_dir: Path, tmp_path: Path) -> None:
    files = []
    for recipe in ("server-only", "expired"):
        path = tmp_path / f"{recipe}.pem"
        path.write_bytes(bake(recipe, "node-1").certificate)
        files.append(str(path))
    result = done("cert", "inspect", *files, str(ca_dir / CA), "-o", "json")
    one, expired, cluster_ca = json.loads(result.stdout)["certificates"]
    assert not one["for_nodes"]
    assert "has only the extended key usage serverAuth" in one["why_not"]
    assert (expired["for_nodes"], expired["valid_now"], expired["days_left"]) == (True, False, -1)
    assert cluster_ca["authority"]
    assert not cluster_ca["for_nodes"]


@pytest.mark.parametrize("signed_by", ["authority", "itself"])
@pytest.mark.parametrize(
    "usages", [None, ("serverAuth",), ("anyExtendedKeyUsage",), ("serverAuth", "clientAuth")]
)
def test_inspect_judges_the_usages_of_a_ca_like_a_handshake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, usages, signed_by
) -> None:
    name = f"CA {signed_by} {len(str(usages))}"
    monkeypatch.setitem(SIGNERS, name, Recipe(signer=signed_by, ids=(), ca=True, usages=usages))
    pair = bake(Recipe(usages=("serverAuth", "clientAuth"), signer=name, sends=name), "node-1")
    root = signer(name if signed_by == "itself" else signed_by).pem
    try:
        require_working_files(certificate=pair.certificate, key=pair.key, ca=root, what="it")
        connects = True
    except TLSFailed:
        connects = False

    (tmp_path / CERT).write_bytes(pair.certificate)
    result = done("cert", "inspect", str(tmp_path / CERT), "-o", "json")
    node, ca = json.loads(result.stdout)["certificates"]
    assert node["for_nodes"] == connects
    assert connects or f"depends on the CA CN=the {name}" in node["why_not"]
    assert not ca["for_nodes"]
    assert ca["why_not"].startswith("is a CA's certificate")
    assert ("may not issue" in ca["why_not"]) != connects


def test_inspect_of_a_key_shows_nothing_of_it(ca_dir: Path) -> None:
    result = run("cert", "inspect", str(ca_dir / CA_KEY))
    assert result.exit_code == EXIT_PERMISSION
    assert "holds no certificate" in result.stderr
    secret = (ca_dir / CA_KEY).read_text().splitlines()[1]
    assert secret not in result.stderr + result.stdout
