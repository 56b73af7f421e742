"""Text is read in each Unicode encoding, with a byte order mark or without one."""

import pytest

from nefia.base.encodings import NotText, decode_text


@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["bare", "marked"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_list_that_begins_with_an_umlaut_is_read(encoding, mark):
    text = "Özlem,staff\n"
    assert decode_text((mark + text).encode(encoding)) == text


@pytest.mark.parametrize("mark", [b"", b"\xef\xbb\xbf"], ids=["bare", "marked"])
def test_another_encoding_is_refused_with_its_line(mark):
    with pytest.raises(NotText) as raised:
        decode_text(mark + "Name\nÖzlem\n".encode("cp1252"))
    assert raised.value.line == 2
