"""What the preview of a push says about a program that is new."""

from nefia.config.files.sets import Entry, FileSet
from nefia.config.push.changes import describe
from nefia.config.push.plan import PushPlan


def plan(*names):
    entries = {"/opt/shop": Entry("directory", b"", 0o755, "root", "root")}
    for name in names:
        entries[f"/opt/shop/{name}"] = Entry("file", b"print(1)\n", 0o644, "root", "root")
    return PushPlan("{}", {}, file_sets=(FileSet("shop", ("/opt/shop",), entries),))


def test_a_new_program_takes_one_line_and_a_later_file_is_shown():
    first = plan("a.py", "b.py")
    [line] = describe(PushPlan("{}", {}), first)
    assert line.startswith("directory /opt/shop: added (2 files, 18")
    assert "  + print(1)" in describe(PushPlan("{}", {}), first, reveal=True)
    later = describe(first, plan("a.py", "b.py", "c.py"))
    assert later == ["file /opt/shop/c.py: added", "  + print(1)"]
