"""What the preview of a push keeps for a command that asks no question."""

from nefia.config.files.sets import Entry, FileSet
from nefia.config.push.changes import MAX_NAMED, describe, summary
from nefia.config.push.plan import PushPlan

WEB = "services:\n- {name: web, kind: command, run: [serve, %s]}\n"


def plan(files, option="old", **keys):
    entries = {"/srv": Entry("directory", b"", 0o755, "root", "root")}
    for name, text in files.items():
        entries[f"/srv/{name}"] = Entry("file", text.encode(), 0o644, "root", "root")
    return PushPlan(WEB % option, {}, file_sets=(FileSet("web", ("/srv",), entries, **keys),))


def test_a_small_change_is_named_without_a_value_or_a_line():
    before = plan({".env": "DSN=old"})
    after = plan({".env": "DSN=hunter2"}, "hunter2", validate=("check", "hunter2"))
    preview = describe(before, after)
    assert "  + DSN=hunter2" in preview
    assert summary(preview) == ["service web: changed", "file /srv/.env: changed"]


def test_a_large_change_is_counted_in_full_although_its_preview_is_cut():
    before = plan({f"{number}.js": "old" for number in range(500)})
    after = plan({f"{number}.js": "new" for number in range(3, 1600)}, "new")
    totals, service, *files = summary(describe(before, after))
    assert totals == (
        "in all: 1 service changed, 497 files changed, 1,100 files added, 3 files removed"
    )
    assert service == "service web: changed"
    assert len(files) == MAX_NAMED


def test_a_file_behind_a_long_diff_is_counted():
    after = plan({"a": "line\n" * 300, "b": "new"})
    assert summary(describe(plan({"a": "", "b": ""}), after))[0] == "in all: 2 files changed"


def test_each_warning_stays():
    warnings = [f"warning: {number}" for number in range(3 * MAX_NAMED)]
    assert summary([*warnings, "file /a: added", "  + x", *warnings]) == [
        *warnings,
        "file /a: added",
        *warnings,
    ]
