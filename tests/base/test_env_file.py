"""An environment file is read as people save it, and no error quotes it."""

import os
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.base.env_file import MAX_ENV_FILE_BYTES, parse_env_file, read_env_file
from nefia.base.secret_files import UnusableFile

SAVED = """\
# The shop's settings
; as systemd allows too

export DEBUG=false
SECRET_KEY='p4$s"w#rd\\n'
DB_PASS="it's \\"here\\" \\$HOME\\n"   # a comment
  HOSTS = a.example,b.example  # another
URL=https://example.com/#top
EMPTY=
COLOUR=#fff
UNSET= # nothing
NOT_EXPANDED='${HOME}/$USER'
KEY="-----BEGIN-----
abc
-----END-----"
DEBUG=true"""
MEANT = {
    "DEBUG": "true",
    "SECRET_KEY": 'p4$s"w#rd\\n',
    "DB_PASS": 'it\'s "here" $HOME\\n',
    "HOSTS": "a.example,b.example",
    "URL": "https://example.com/#top",
    "EMPTY": "",
    "COLOUR": "#fff",
    "UNSET": "",
    "NOT_EXPANDED": "${HOME}/$USER",
    "KEY": "-----BEGIN-----\nabc\n-----END-----",
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
def test_a_file_as_people_save_it(encoding, line_end):
    assert parse_env_file(SAVED.replace("\n", line_end).encode(encoding)) == MEANT


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b"hunter2", "write NAME=value"),
        (b"DB-PASS=hunter2", "write NAME=value"),
        (b"PASS: hunter2", "write NAME=value"),
        (b'PASS="hunter2', "quote is not closed"),
        (b"PASS='hunter'2", "text follows it"),
        ("PASS=\u201chunter2\u201d".encode(), "typographic quotes"),
        (b"PASS=hunter2\\", "does not continue a line"),
        (b"PASS=hunter\x002", "zero byte"),
        (b"PASS=hunter2\xe9", "not UTF-8"),
    ],
)
def test_a_mistake_is_named_by_its_line_alone(line, said):
    with pytest.raises(UnusableFile, match=said) as raised:
        parse_env_file(b"FIRST=1\n\n" + line + b"\nLAST=1\n")
    assert "line 3" in str(raised.value)
    assert "hunter" not in str(raised.value)


@pytest.mark.release
@given(st.text(st.characters(codec="utf-8", exclude_characters="\0\r'")))
def test_what_a_shell_has_quoted_comes_back(value):
    assert parse_env_file(f"NAME={shlex.quote(value)}\n".encode()) == {"NAME": value}


def test_files_that_cannot_be_read(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "large").write_bytes(b"#" * (MAX_ENV_FILE_BYTES + 1))
    for name, said in {"pipe": "regular file", "large": "larger", "absent": "No such"}.items():
        with pytest.raises(UnusableFile, match=said):
            read_env_file(str(tmp_path / name))
