"""Today's daemon serves a release's hub, from its files and from its backup."""

import json
from urllib.parse import urlsplit

import pytest

from tests.lab.hosts import needs
from tests.lab.tunnels import needs_wireguard
from tests.manual.machines import manual_site
from tests.releases import FIXTURES, RELEASES
from tests.releases.data import without_instants
from tests.releases.hub import LARGE_BYTES, LARGE_FILE, PAGE, kernel_keys
from tests.tiers import mostly_for_release
from tests.waiting import at_leisure

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    pytest.mark.parametrize("release", mostly_for_release(reversed(RELEASES[3:]), landing=1)),
    needs_wireguard,
    needs("curl", "dnsmasq"),
    pytest.mark.smoke,
]

IN_A_BACKUP = ("tunnel list", "tunnel defaults", "tunnel access show", "tunnel dns show", "kv list")


@pytest.fixture
def site(tmp_path):
    with manual_site(tmp_path, count=1) as opened:
        yield opened


@pytest.fixture
def said(release):
    return json.loads((FIXTURES / release / "hub.json").read_text())


def without_new_fields(today, then):
    if isinstance(then, dict):
        return {key: without_new_fields(today[key], value) for key, value in then.items()}
    if isinstance(then, list):
        return [without_new_fields(*pair) for pair in zip(today, then, strict=True)]
    return today


def name_owners(hub, peers):
    """The owner of a person's device without a label is now that person's name."""
    for peer in peers:
        if peer.get("person") and not peer["owner"]:
            peer["owner"] = hub.json("person", "show", peer["person"])["person"]["name"]


def check(hub, said, listings, but_people=()):
    for command in listings:
        then = without_instants(said["listings"][command])
        if command == "tunnel dns show":
            del then["warnings"]  # They say whether the upstream answers, which is not stored.
        today = without_instants(hub.json(*command.split()))
        if command == "tunnel list":
            name_owners(hub, then["peers"])
        if command == "person list":
            for listing in (today, then):
                listing["people"] = [it for it in listing["people"] if it["name"] not in but_people]
        assert without_new_fields(today, then) == then
    assert kernel_keys(hub) == said["kernel_keys"]
    assert "10.1.5.0/24" in hub.type("nft list ruleset")
    assert (hub.path(PAGE).read_text(), hub.path(PAGE).stat().st_mode & 0o777) == ("second", 0o640)


def has_expiry(listing):
    return '"expires_at": "' in json.dumps(listing)


def declare_data(hub, release):
    """Take the upgrade's step for a command from before 0.10.0. Return whether it was needed."""
    if RELEASES.index(release) >= RELEASES.index("c0ae07d"):
        return False
    assert "services[0].data" in hub.refused("daemon")
    text = hub.config.read_text()
    hub.config.write_text(text.replace('"name": "site"', '"name": "site", "accept_local_data": []'))
    return True


def page_of(hub, said, link):
    url = urlsplit(said[link])
    portal = said.get("portal", "127.0.0.1:8080")
    return hub.type(f"curl -sS -H 'Host: {url.netloc}' http://{portal}{url.path}")


def test_peers_rules_links_and_pushed_versions_stay(site, release, said):
    [hub] = site.machines
    archive = str(FIXTURES / release / "hub.tar.xz")
    hub.run("tar", "--extract", "--keep-directory-symlink", "-C", "/", "-f", archive)
    has_lacked_key = declare_data(hub, release)
    hub.start()
    site.serving()
    if RELEASES.index(release) >= RELEASES.index("3e5d720"):
        # From 0.11.0 on, a link expires on its date even while the cluster is down.
        at_leisure(lambda: "<form" not in page_of(hub, said, "login"), "the link has expired")
        lasting = [name for name, it in said["listings"].items() if not has_expiry(it)]
        check(hub, said, lasting, but_people=("ada", "phone"))  # Each had only a link.
    else:
        check(hub, said, said["listings"])
        assert "<form" in page_of(hub, said, "invitation")
        assert "<form" in page_of(hub, said, "login")
    if has_lacked_key:
        assert "services[0].data" in hub.refused("config", "rollback", "--yes")
        previous = int(hub.json("config", "history")["versions"][0]["name"]) - 1
        assert "+ first" in hub.type(f"nefia config diff --show-secrets files {previous}")
    else:
        hub.type("nefia config rollback --yes")
        assert hub.path(PAGE).read_text() == "first"
    if RELEASES.index(release) >= RELEASES.index("3e5d720"):
        assert hub.path(LARGE_FILE).read_text() == "x" * LARGE_BYTES


def test_the_backup_restores_all_but_the_links(site, release, said):
    [hub] = site.machines
    hub.install("/run/home/key", said["backup_identity"], 0o600)
    hub.path("/run/home/hub.age").write_bytes((FIXTURES / release / "hub.age").read_bytes())
    hub.type(
        "nefia restore hub.age --identity key --sha256 $(sha256sum <hub.age | cut -c-64) --yes"
    )
    declare_data(hub, release)
    hub.start()
    site.serving()
    check(hub, said, [command for command in said["listings"] if command in IN_A_BACKUP])
    assert "<form" not in page_of(hub, said, "invitation")
