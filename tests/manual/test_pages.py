"""The manual's links, commands, paths and names exist. These tests start no daemon."""

import re
import shlex
from functools import cache

import pytest

from tests import ROOT
from tests.manual.contents import MANUAL, PAGES
from tests.manual.exemptions import (
    DEVELOPER_COMMANDS,
    FILES,
    SECTIONS,
    SYSTEM_COMMANDS,
    is_run_here,
)
from tests.manual.pages import (
    Block,
    blocks,
    code_spans,
    commands,
    hides_commands,
    inline_commands,
    misuse,
    prose,
    section,
    unknown_names,
)
from tools.website import navigation

EVERY_PAGE = pytest.mark.parametrize("page", PAGES)
TOP_LEVEL = ("nefia", "tests", "tools", "fixtures", "packaging", "scripts", "benchmarks", ".ci")
PACKAGES = tuple(path.name for path in (ROOT / "nefia").iterdir() if path.is_dir())
WITH_OTHER_NAMES = {
    "CHANGELOG.md",  # of earlier versions
    "docs/operate/upgrading.md",  # test_last_release.py allows it the last release's names too
    "docs/reference/older-releases.md",  # of earlier versions
    "docs/reference/admin-api.md",  # generated from the source
    "docs/start/from-keepalived.md",
    "contributing/testing.md",
    "contributing/simulation.md",
    "docs/reference/metrics.md",  # tests/daemon/http/ compares its metrics with the real ones
}
FOREIGN_NAMES = {
    *("CAP_IPC_LOCK", "CAP_NET_BIND_SERVICE", "CAP_SYS_NICE", "CAP_SYS_RESOURCE", "HTTPS_PROXY"),
    *("vrrp_priority", "vrrp_rt_priority"),
    *("bin_t", "lib_t"),
    *("CONN_HEALTH_CHECKS", "CONN_MAX_AGE", "SECURE_SSL_REDIRECT", "pg_ctlcluster"),
    *("accept_redirects", "fq_codel", "CONFIG_INET_DIAG_DESTROY"),
    *("autosave_interval", "no_root_squash", "pg_dropcluster"),
    *("oom_score_adj", "stop_grace_period", "NEFIA_IMAGE", "NEFIA_OOM_SCORE_ADJ"),
}


def shown_commands(page):
    return [command for block in blocks(page) for command, _ in commands(block)]


def links(page):
    """Return the page's local links as (path, anchor)."""
    found = re.findall(r"\]\((?!https://)([^)#]*)#?([^)]*)\)", prose(page))
    directory = (ROOT / page).parent
    return [((directory / path).resolve() if path else ROOT / page, at) for path, at in found]


@cache
def anchors(path):
    titles = re.findall(r"(?m)^#+ (.*)$", prose(str(path.relative_to(ROOT))))
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


@EVERY_PAGE
def test_links_and_anchors_resolve(page):
    for path, anchor in links(page):
        assert path.exists(), path
        assert not anchor or anchor in anchors(path), f"{path.name}#{anchor}"
        assert "--" not in (anchor or ""), f"the site makes one hyphen of those in #{anchor}"


def pages_in(entry):
    if isinstance(entry, str):
        return [entry]
    children = entry.values() if isinstance(entry, dict) else entry
    return [page for child in children for page in pages_in(child)]


def test_the_indexes_list_every_page_once():
    assert sorted(pages_in(navigation())) == sorted(MANUAL)


@pytest.mark.parametrize("directory", ["nefia", "packaging", "scripts", "tools", "benchmarks"])
def test_pages_and_sections_that_hints_and_comments_cite_exist(directory):
    cited = [
        (path, page, anchor)
        for path in (ROOT / directory).rglob("*")
        if path.is_file() and path.parent.name != "__pycache__"
        for page, anchor in re.findall(
            r"((?:docs|contributing)/[\w/-]+\.md)#?([\w-]*)", path.read_text()
        )
    ]
    assert cited
    for path, page, anchor in cited:
        assert page in PAGES, path
        assert not anchor or anchor in anchors(ROOT / page), path


def test_each_alert_names_its_page():
    _, *alerts = (ROOT / "packaging/prometheus-alerts.yaml").read_text().split("- alert: ")
    assert alerts
    assert [alert.split()[0] for alert in alerts if "runbook: docs/" not in alert] == []


@EVERY_PAGE
def test_commands_and_options_exist(page):
    for command in (*shown_commands(page), *inline_commands(page)):
        if not command.startswith(SYSTEM_COMMANDS):
            assert misuse(command) == "", command
    assert not any(map(hides_commands, blocks(page)))


def file_of_module(name):
    path = ROOT / name.replace(".", "/")
    return path / "__main__.py" if path.is_dir() else path.with_suffix(".py")


@EVERY_PAGE
def test_paths_in_the_repository_exist(page):
    words = [word for text in code_spans(page) + shown_commands(page) for word in text.split()]
    for word in words:
        first, slash, _ = word.partition("/")
        if slash and first in TOP_LEVEL:
            assert any(ROOT.glob(word.rstrip("/"))), word
        elif slash and first in PACKAGES:
            assert (ROOT / "nefia" / word).exists(), word
        elif re.fullmatch(r"(tests|tools|benchmarks)(\.\w+)+", word):
            assert file_of_module(word).exists(), word


@EVERY_PAGE
def test_developer_commands_name_real_sessions_and_options(page):
    sessions = re.findall(r"(?m)^def (\w+)\(session", (ROOT / "noxfile.py").read_text())
    named = []
    for command in shown_commands(page) + code_spans(page):
        if found := re.search(r"nox -s ([\w ]+)", command):
            named += found[1].split()
        if found := re.match(r"(?:\.venv/bin/python -m (\S+)|(scripts/\S+)) ", command):
            text = (ROOT / found[2] if found[2] else file_of_module(found[1])).read_text()
            options = [word for word in shlex.split(command, comments=True) if word[:2] == "--"]
            assert [option for option in options if option not in text] == [], command
    assert set(named) <= set(sessions)


@pytest.mark.parametrize("page", sorted({*PAGES} - WITH_OTHER_NAMES))
def test_keys_codes_events_and_variables_exist(page):
    """Every quoted name with an underscore occurs in the source."""
    assert unknown_names(page) <= FOREIGN_NAMES | {"nefia_ip_ADDRESS"}


def test_examples_that_are_left_to_other_tests_are_run_there():
    shown = {name for page in PAGES for block in blocks(page) for name in (page, block.program)}
    for name, module in FILES.items():
        assert name in shown
        assert f'"{name}"' in (ROOT / module).read_text(), f"{module} does not run {name}"
    for (page, heading), module in SECTIONS.items():
        assert section(page, heading)
        assert f'"{heading}"' in (ROOT / module).read_text(), f"{module} does not run {heading}"
    every_command = [command for page in PAGES for command in shown_commands(page)]
    for start in DEVELOPER_COMMANDS + SYSTEM_COMMANDS:
        assert any(command.startswith(start) for command in every_command), start


@pytest.mark.parametrize(
    ("heading", "page"),
    [("A unit", "docs/guides/systemd-units.md"), ("A database", "docs/guides/databases.md")],
)
def test_the_first_guide_repeats_only_examples_that_a_trial_runs(heading, page):
    def lines_of(found):
        return {line for block in found for line in block.text.splitlines()}

    assert lines_of(section("docs/guides/services.md", heading)) <= lines_of(blocks(page))


def test_the_readme_repeats_only_figures_of_the_benchmarks():
    rows = re.findall(r"(?m)^\|[^|]*(\|.*\d m?s \|)$", prose("README.md"))
    assert rows
    assert [figures for figures in rows if figures not in prose("docs/design/benchmarks.md")] == []


def test_the_rules_about_people_are_at_most_ten_sentences():
    text = (ROOT / "docs/guides/people.md").read_text(encoding="utf-8")
    rules = text.partition("## The rules\n")[2].partition("\n## ")[0]
    assert 0 < len(re.findall(r"\D\.\s", rules)) <= 10


class TestTheseTestsCanFail:
    @pytest.mark.parametrize(
        "command",
        [
            "nefia cluster stauts",
            "nefia cluster status --chek",
            "nefia queue push|clam",
            "nefia cluster transfer-leader [--too ID]",
            "claude mcp add nefia -- ssh root@node-1 nefia mcp serve --read-onyl",
        ],
    )
    def test_an_unknown_command_or_option(self, command):
        assert misuse(command) != ""

    @pytest.mark.parametrize(
        "text", ["nefia daemon\n", "$ systemctl start\n", "a\n.venv/bin/nox\n"]
    )
    def test_commands_in_a_text_block(self, text):
        assert hides_commands(Block("README.md", 1, "text", text))

    @pytest.mark.parametrize(
        ("kind", "text"),
        [("sh", "scripts/test\nls\n"), ("python", '"""new.py is new."""'), ("toml", ""), ("", "")],
    )
    def test_a_new_block_has_to_be_run(self, kind, text):
        assert is_run_here(Block("docs/new.md", 1, kind, text))
