"""The values of `env` are masked in output, wherever that was cut."""

from __future__ import annotations

import pytest

from nefia.base.program_output import MAX_OUTPUT_BYTES, MIN_SECRET_CHARACTERS, Mask

TOKEN = "Zq7Xw9Kp2Vb5Nj8Rt4Ym6Hg3"
VALUES = (
    TOKEN,
    "Zq7Xw9",
    f"Bearer {TOKEN}",
    "Zq7X  w9Kp\t2Vb5 Nj8R",
    "Zq7Xw9Kp2Vb5\nNj8Rt4Ym6Hg3\n",
    "Zä7Xöw9Küp2Vßb5",
    TOKEN * 200,
)


def mask_of(*values: str) -> Mask:
    return Mask(("NAME", value) for value in values)


def leaks(value: str, text: str) -> list[str]:
    size = MIN_SECRET_CHARACTERS
    parts = (value[first : first + size] for first in range(len(value) - size + 1))
    return [part for part in parts if part in text and len(part.split()[0]) == size]


@pytest.mark.parametrize(
    ("value", "printed", "shown"),
    [
        (TOKEN, f"401 for {TOKEN}, twice: {TOKEN}{TOKEN}", "401 for ***, twice: ***"),
        (f"Bearer {TOKEN}", f"token={TOKEN}&a=b", "token=***&a=b"),
        (f"postgres://app:{TOKEN}@db", f"bad password {TOKEN}.", "bad password ***."),
        (TOKEN, f"using {TOKEN[:10]} (shortened)", "using *** (shortened)"),
        (TOKEN, f"using {TOKEN[:5]}... now", "using ***... now"),
        ("a.c*", "abc a.c* end", "abc *** end"),
        ("1", "exit code 1", "exit code 1"),
        ("", "nothing", "nothing"),
        (" " * 20, "a" + " " * 20, "a" + " " * 20),
    ],
)
def test_output(value: str, printed: str, shown: str) -> None:
    assert mask_of(value).output(printed) == shown


@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
def test_the_start_of_a_long_output_is_cut_off(value: str) -> None:
    mask = mask_of(value)
    for kept in range(1, 40):
        tail = (value.encode() + b" error " + b"." * MAX_OUTPUT_BYTES)[
            max(len(value.encode()) - kept, 0) :
        ][:MAX_OUTPUT_BYTES]
        assert not leaks(value, mask.output(tail))


@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
def test_a_command_is_killed_in_the_middle_of_a_value(value: str) -> None:
    mask = mask_of(value)
    for printed in range(1, 40):
        assert not leaks(value, mask.output(b"error " + value.encode()[:printed]))


def test_a_command_line_loses_only_whole_values() -> None:
    mask = mask_of("/usr/local/bin:/usr/bin", TOKEN)
    assert mask.command(f"/usr/local/bin/up {TOKEN}") == "/usr/local/bin/up ***"
