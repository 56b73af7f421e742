"""Tunnel files as people and set-up tools write them."""

import codecs
import re
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nefia.base.text import PEER_NAME
from nefia.config.schema.services import WireguardConfig
from nefia.config.tunnel.peer_names import as_name
from nefia.config.tunnel.references import files_read_by_hooks
from nefia.config.tunnel.wg_quick import (
    MAX_FILE_BYTES,
    MAX_LINES,
    parse_tunnel_file,
    read_tunnel_file,
)
from nefia.config.validation import programs

KEY = "k" * 43 + "="
OWN = f"# Server\n[Interface]\nPrivateKey = {KEY}\nAddress = 10.6.0.1/24\nListenPort = 51820\n"
KEYS = f"PublicKey = {KEY}\nAllowedIPs = 10.6.0.2/32\n"
PEER = f"[Peer]\n{KEYS}"
UNNAMED = "peer-10.6.0.2"


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (f"\n# Client: mira-phone (0b5e6c1e-7a52-4c0e-9d57-3f1f6a2b9c10)\n{PEER}", ["mira-phone"]),
        (f"\n# Client: Tom Laptop (2)\n{PEER}", ["Tom-Laptop"]),
        (
            f"\n# ID:    cs4l0\n# Name:  Tom's iPad\n# Email: tom@example.org\n# Telegram:\n"
            f"# Created at: 2024-05-01 10:00:00\n\n# Notes:\n# spare\n{PEER}",
            ["Toms-iPad"],
        ),
        (
            f"### begin a ###\n{PEER}### end a ###\n### begin b ###\n{PEER}### end b ###\n",
            ["a", "b"],
        ),
        (f"# BEGIN_PEER a\n{PEER}# END_PEER a\n{PEER}", ["a", UNNAMED]),
        (f"[Peer]\n# peer_mira\n{KEYS}\n[Peer]\n# friendly_name=tom\n{KEYS}", ["peer_mira", "tom"]),
        (f"[Peer]\n# Name = Ju\u0308rgen\n{KEYS}", ["Jürgen"]),
        (f"[Peer] # Мария\n{KEYS}\n# 太郎 の PC\n{PEER}", ["Мария", "太郎-の-PC"]),
        (f"\n# laptop\n\n{PEER}\n# phone\n# 2024-05-01\n{PEER}", ["laptop", "phone"]),
        (f"[Peer]\nPublicKey = {KEY}  # anna\nAllowedIPs = 10.6.0.2/32\n", ["anna"]),
        (f"# Tom Laptop\n{PEER.rstrip()} # lan\n", ["Tom-Laptop"]),
        (f"{PEER}# anna\n\n{PEER}", ["anna", UNNAMED]),
        (f"\n# old\n#[Peer]\n#PublicKey = {KEY}\n#AllowedIPs = 10.6.0.9/32\n\n{PEER}", [UNNAMED]),
        (f"\n# Remove this one when the office has moved\n{PEER}", [UNNAMED]),
        (f"\n# Client private key: {KEY}\n# {KEY}\n# Client {KEY[:-1]}\n{PEER}", [UNNAMED]),
        (f"\n# Name: $(reboot) `x` \u202e\n{PEER}", ["reboot-x"]),
        (f"\n# a\u2028PublicKey = x\n{PEER}", [UNNAMED]),
    ],
)
def test_names_come_from_comments(text, names):
    assert [peer.name for peer in parse_tunnel_file(OWN + text).peers] == names


@pytest.mark.release
@settings(max_examples=200)
@given(st.text())
def test_any_text_gives_a_valid_name_or_none(text):
    assert re.fullmatch(f"(?:{PEER_NAME})?", as_name(text))


@pytest.mark.parametrize("mark", ["#[disabled] ", "#", "# "])
def test_a_peer_that_is_commented_out_keeps_its_addresses(mark):
    lines = ["### begin guest ###", "[Peer]", "AllowedIPs = 10.6.0.3/32,fd11::3/128, 0.0.0.0/0"]
    hub = parse_tunnel_file(OWN + "".join(f"{mark}{line}\n" for line in lines) + PEER)
    assert list(map(str, hub.reserved)) == ["10.6.0.3/32", "fd11::3/128"]
    assert [peer.name for peer in hub.peers] == [UNNAMED]


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: codecs.BOM_UTF8 + text.encode(),
        lambda text: text.encode("utf-16"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace(" ", "\N{NO-BREAK SPACE}").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.replace(" ", "\N{NARROW NO-BREAK SPACE}\N{ZERO WIDTH SPACE}").encode(),
        lambda text: text.replace("[Peer]", "\ufeff[Peer]").encode(),
        lambda text: text.replace("\n", " \n\t").rstrip().encode(),
        lambda text: text.replace("Listen", "MTU =\nPostUp = \nTable = auto\nListen").encode(),
    ],
)
def test_a_file_is_read_however_it_was_saved(tmp_path, saved):
    text = f"{OWN}PostUp = ip link show %i\n\n# Name = Jürgen\n{PEER}"
    (tmp_path / "wg0.conf").write_bytes(saved(text))
    assert read_tunnel_file(tmp_path / "wg0.conf") == parse_tunnel_file(text)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("Jc = 4", "a setting of AmneziaWG"),
        ("AllowedIPs = 10.6.0.2", "outside [Peer]"),
        ("[Peers]", "neither [Interface] nor [Peer]"),
        ("MTU = 1420 bytes", "an MTU that is not a number"),
        ("Table = a;b", "a Table that is not a name"),
        ("FwMark = red", "a FwMark that is not a number"),
        ("Address = 10.6.0.300/24", '"10.6.0.300/24", which is not an IP address'),
        (f"Address = {KEY}", '"...", which is not an IP address'),
        ("ListenPort = \u0665", "for a ListenPort"),
        ("MTU\ufffd= 1420", "is not UTF-8 text"),
        ("\0\0", "is not a text file"),
    ],
)
def test_a_refusal_names_the_cause_and_the_line(line, cause):
    with pytest.raises(ValueError, match=rf"{re.escape(cause)}.*\(line 7\)"):
        parse_tunnel_file(f"{OWN}\n{line}\n")


@pytest.mark.release
def test_lines_are_bounded():
    with pytest.raises(ValueError, match=f"more than {MAX_LINES} lines"):
        parse_tunnel_file("#\n" * (MAX_LINES + 1))


def test_a_huge_file_is_not_read_to_its_end(tmp_path):
    path = tmp_path / "wg0.conf"
    with path.open("wb") as file:
        file.truncate(1024**3)
    tracemalloc.start()
    try:
        assert list(programs.programs_run_by(WireguardConfig(name="hub", config=path))) == []
        assert tracemalloc.get_traced_memory()[1] < 2 * MAX_FILE_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.release
def test_hooks_are_found_among_a_million_blank_lines(tmp_path):
    """A search that is quadratic in them would not end."""
    path = tmp_path / "wg0.conf"
    path.write_text(OWN + " \n" * 1_000_000 + "MTU = 1400\nPostUp = /opt/up.sh\n")
    found = programs.programs_run_by(WireguardConfig(name="hub", config=path))
    assert ("config", "/opt/up.sh") in [(each.key, each.word) for each in found]


@pytest.mark.parametrize(
    ("hook", "paths"),
    [
        (
            "if [[ -e /run/a && $(</run/b) == 0 ]]; then : > /run/c; /opt/d >> /run/e; fi",
            ["/opt/d"],
        ),
        ("bash < /opt/a 2>/run/b", ["/opt/a"]),
        ("while ! X=1 /opt/a; do sh -c '/opt/b > /run/c'; done", ["/opt/a", "/opt/b"]),
    ],
)
def test_a_file_that_a_hook_tests_or_writes_is_no_program(tmp_path, hook, paths):
    path = tmp_path / "wg0.conf"
    path.write_text(f"{OWN}PostUp = {hook}\n")
    found = programs.programs_run_by(WireguardConfig(name="hub", config=path))
    assert [each.word for each in found if "/" in each.word] == paths


@pytest.mark.parametrize(
    ("hook", "paths"),
    [
        ("wg set %i private-key /etc/wireguard/%i.key", {"/etc/wireguard/wg0.key"}),
        (
            "wg set %i peer K preshared-key <(cat /k/a) peer L preshared-key '/k/b c'",
            {"/k/a", "/k/b c"},
        ),
        (
            'wg addconf %i "/k/peers.conf"; x=$(</k/x); nft -f - < /k/rules',
            {"/k/peers.conf", "/k/x", "/k/rules"},
        ),
        ("wg set %i private-key /dev/stdin <<< /k/no; cat /k/$name /k/*.key > /k/out", set()),
        ("cat /k/*.key; [[ $(</proc/sys/net/ipv4/ip_forward) == 0 ]]", set()),
    ],
)
def test_the_files_that_hooks_read_are_found(hook, paths):
    assert files_read_by_hooks([hook], "wg0") == paths
