"""The history's settings in words."""

import pytest

from nefia.api.setting_words import setting_in_words


@pytest.mark.parametrize(
    ("stored", "said"),
    [
        ("servers[pay].addresses: empty (was none)", "the name pay follows the access rules"),
        ("servers[pay].addresses: none (was empty)", "the name pay is deleted"),
        ("servers[pay].addresses: none (was ::1)", "the name pay is deleted (it was ::1)"),
        ("servers[pay].addresses: ::2 (was ::1)", "the name pay is ::2 instead of ::1"),
        ("forwards[a.b].addresses: ::1 (was none)", "the name servers for a.b are ::1"),
        ("upstreams: none (was ::1, ::2)", "its upstream name servers are no longer ::1, ::2"),
        ("group: none", "there is no group"),
        ("owner: Ada: the first", "its owner is Ada: the first"),
        ("of_a_later_version: 7", "of_a_later_version: 7"),
        ("cut in the mi...", "cut in the mi..."),
    ],
)
def test_a_setting(stored, said):
    assert setting_in_words(stored) == said
