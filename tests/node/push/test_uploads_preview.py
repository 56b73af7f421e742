"""A rollback names the uploads that it leaves, and nothing needs --force because of them."""

import shutil

import pytest

from tests.config.pushed_files import as_root, open_directory  # noqa: F401
from tests.node.push.machines import machines as machines

pytestmark = [pytest.mark.release, as_root]


async def test_an_upload_stays_through_a_rollback_and_the_next_push(machines):
    await machines.form("n1", "n2")
    await machines.until(lambda: machines.starts)
    app = machines.directory("n1") / "app"
    app.mkdir()
    with (machines.directory("n1") / "nefia.yaml").open("a") as file:
        keys = f"kind: hook, on_promote: ['true'], user: nobody, files: [{app}]"
        file.write(f"  - {{name: app, {keys}}}\n")
    for text in ("first", "second"):
        (app / "main.py").write_text(text)
        await machines.push("n1")
    upload = app / "a.jpg"
    upload.write_text("picture")
    shutil.chown(upload, "nobody")

    checked = await machines.check("n2", rollback_of="1")
    assert [it for it in checked.changes["n1"] if str(upload) in it and "stay" in it]
    await machines.push("n2", rollback_of="1")
    assert (app / "main.py").read_text() == "first"
    assert [each.code() for each in machines.daemons["n1"].receiver.notices] == ["files_left"]

    (machines.directory("n2") / "app/main.py").write_text("third")
    await machines.push("n2")
    assert (app / "main.py").read_text() == "third"
    assert upload.read_text() == "picture"
