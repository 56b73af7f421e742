"""What a command says if it cannot hand out a configuration."""

import errno
from unittest.mock import Mock

import pytest

from nefia.base.errors import DiskFailed
from nefia.cli.hub.tunnel import handout


def test_a_broken_stdout_is_not_blamed_on_the_file(tmp_path, monkeypatch):
    path = tmp_path / "laptop.conf"
    file = Mock(text=lambda *_: "[Interface]", warnings=list)
    monkeypatch.setattr(handout, "show", Mock(side_effect=OSError(errno.EPIPE, "Broken pipe")))
    keys = handout.Handout("public", "private", "", path, qr=False)
    with pytest.raises(DiskFailed, match="printing failed"), keys.opened("rotate") as deliver:
        deliver(Mock(json={}), file)
    assert path.read_text() == "[Interface]"
