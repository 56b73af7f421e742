"""The package's trial says when it cannot run, and never says that about a fault of nefia."""

import subprocess

import pytest

from tests.release_check import not_tested
from tests.trials import shipped


def test_a_host_without_root_is_no_pass(monkeypatch, capsys):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert shipped.main([]) == not_tested.STATUS
    assert "NOT TESTED: containers need root" in capsys.readouterr().err


def test_a_package_that_does_not_build_is_a_failure(monkeypatch):
    monkeypatch.setattr(shipped, "check_host", lambda *_: None)
    monkeypatch.setattr(shipped, "packages", lambda *_: subprocess.run(["false"], check=True))
    with pytest.raises(subprocess.CalledProcessError):
        shipped.main([])


def test_without_the_freezer_the_rest_runs_but_is_no_pass(monkeypatch, capsys):
    ran = []
    monkeypatch.setattr(shipped, "check_host", lambda *_: None)
    monkeypatch.setattr(shipped, "has_freezer", lambda: False)
    monkeypatch.setattr(shipped, "run", lambda *arguments: ran.append(arguments))
    assert shipped.main(["--packages", "earlier", "later"]) == not_tested.STATUS
    assert ran
    assert "NOT TESTED: the stuck guard" in capsys.readouterr().err
