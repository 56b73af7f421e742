"""CI's run of the package says when it cannot run, and never says that about a fault of nefia."""

import subprocess

import pytest

from tests.trials import shipped


def test_a_host_without_root_is_no_pass(monkeypatch, capsys):
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert shipped.main([]) == shipped.NOT_RUN
    assert "NOT TESTED: the package and its units: containers need root." in capsys.readouterr().err


def test_a_package_that_does_not_build_is_a_failure(monkeypatch):
    monkeypatch.setattr(shipped, "check_host", lambda _: None)
    monkeypatch.setattr(shipped, "packages", lambda *_: subprocess.run(["false"], check=True))
    with pytest.raises(subprocess.CalledProcessError):
        shipped.main([])


def test_without_the_freezer_the_rest_runs_but_is_no_pass(monkeypatch, capsys):
    ran = []
    monkeypatch.setattr(shipped, "check_host", lambda _: None)
    monkeypatch.setattr(shipped, "has_freezer", lambda: False)
    monkeypatch.setattr(shipped, "run", lambda *arguments: ran.append(arguments))
    assert shipped.main(["--packages", "earlier", "later"]) == shipped.NOT_RUN
    assert ran
    assert "NOT TESTED: the stuck guard" in capsys.readouterr().err
