"""The values of `env` are masked in output, wherever that was cut."""

import pytest

from nefia.base.mask import MIN_SECRET_CHARACTERS, Mask
from nefia.base.program_output import MAX_OUTPUT_BYTES

TOKEN = "Zq7Xw9Kp2Vb5Nj8Rt4Ym6Hg3"
VALUES = (
    TOKEN,
    "Zq7Xw9",
    "4929173650281946",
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
        (
            TOKEN,
            f"401 for {TOKEN}, twice: {TOKEN}{TOKEN}",
            "401 for ${NAME}, twice: ${NAME}${NAME}",
        ),
        (f"Bearer {TOKEN}", f"token={TOKEN}&a=b", "token=${NAME}&a=b"),
        (f"postgres://app:{TOKEN}@db", f"bad password {TOKEN}.", "bad password ${NAME}."),
        (TOKEN, f"using {TOKEN[:10]} (shortened)", "using ${NAME} (shortened)"),
        (TOKEN, f"it ends with {TOKEN[8:16]}", "it ends with ${NAME}"),
        ("49291736", "pin=%2049291736&", "pin=%20${NAME}&"),
        ("4929173", "order 1049291730", "order 1049291730"),
        (TOKEN, f"using {TOKEN[:5]}... now", "using ${NAME}... now"),
        ("a.c*", "abc a.c* end", "abc ${NAME} end"),
        ("1", "exit code 1", "exit code 1"),
        ("", "nothing", "nothing"),
        (" " * 20, "a" + " " * 20, "a" + " " * 20),
    ],
)
def test_output(value: str, printed: str, shown: str) -> None:
    assert mask_of(value).output(printed) == shown


@pytest.mark.landing(first=4)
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
    assert mask.command(f"/usr/local/bin/up {TOKEN}") == "/usr/local/bin/up ${NAME}"


DJANGO = {
    "DJANGO_SETTINGS_MODULE": "shop.setings",
    "PORT": "8000",
    "CARD": "4929173650281946",
    "DEBUG": "False",
    "LOG_LEVEL": "ERROR",
    "SITE": "shop",
    "PATH": "/srv/shop/venv/bin:/usr/bin",
    "VIRTUAL_ENV": "/srv/shop/venv",
    "PYTHONPATH": "/srv/shop/src",
    "MEDIA": "/srv/shop/uploads",
    "SOCKET": "/srv/shop/src/s",
    "DSN": f"sqlite:///srv/shop/src/db?key={TOKEN}",
}


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ("No module named 'shop.setings'", "No module named '${SITE}.setings'"),
        ("order 180007 on port 8000.", "order 180007 on port ${PORT}."),
        ("ERROR: False", None),
        ('File "/srv/shop/venv/lib/python3.11/site-packages/a.py", line 1', None),
        ('File "/srv/shop/src/views.py", line 1', None),
        ('File "/srv/shop/src/db?keep.py"', 'File "/srv/shop/src${DSN}ep.py"'),
        ("card=%204929173650281946", "card=%20${CARD}"),
        ("/srv/shop/uploads is full", "${MEDIA} is full"),
        ("at /srv/shop/src/s", "at ${SOCKET}"),
        (f"cannot open {DJANGO['DSN']}", "cannot open ${DSN}"),
    ],
)
def test_causes_stay_readable(printed: str, shown: str | None) -> None:
    assert Mask(DJANGO.items()).line(printed) == (shown or printed)


def test_a_variable_that_is_named_is_masked_although_it_looks_harmless() -> None:
    assert Mask([("PASSWORD", "debug")], always=["PASSWORD"]).line("debug") == "${PASSWORD}"


@pytest.mark.parametrize(
    ("name", "value", "printed", "shown"),
    [
        ("DJANGO_SETTINGS_MODULE", "shop.settings", "shop/settings.py: settings.DEBUG", None),
        ("DB_USER", "django", 'File "django/db/utils.py"', None),
        ("CONFIG", "shop.settings.production", "in production, settings.DEBUG is off", None),
        ("CONFIG", "shop.settings.production", "shop.settings.production", "${CONFIG}"),
        ("URL", "postgres://a:Zq7X@localhost/b", "postgres on localhost refuses", None),
        ("URL", "postgres://a:swordfish@localhost/b", "swordfis", "${URL}"),
        ("DB_PASS", "correct-elephant-battery", "an elephant", "an ${DB_PASS}"),
        ("PASSWORD_DB", "swordfish", "swordfish", "${PASSWORD_DB}"),
        ("MAGIC", "swordfish", "swordfis", "${MAGIC}"),
        ("API_USER", "Zq7Xw9Kp", "Zq7Xw9Kp", "${API_USER}"),
    ],
)
def test_ordinary_words_stay_unless_they_may_be_a_password(name, value, printed, shown) -> None:
    assert Mask([(name, value)]).line(printed) == (shown or printed)
