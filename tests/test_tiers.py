"""A renamed test must not change its tier unnoticed."""

from tests import ROOT, tiers


def exists(entry):
    path, _, name = entry.partition("::")
    files = [*(ROOT / "tests").glob(f"{path}*")]
    return bool(files) and (not name or f"def {name.partition('[')[0]}" in files[0].read_text())


def test_every_entry_names_a_test():
    entries = (tiers.FAILOVER, *tiers.REALTIME, *tiers.SMOKE, *tiers.SLOW, *tiers.RELEASE)
    assert [entry for entry in entries if not exists(entry)] == []
