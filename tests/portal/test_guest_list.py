"""Lists of people, as spreadsheets and people write them."""

from __future__ import annotations

import csv
import io
from random import Random

import pytest

from nefia.portal.guest_list import MAX_GUESTS, SEPARATORS, Guest, read
from nefia.portal.words import Invalid
from nefia.state.tunnels import validation

ZOE = Guest("zoe@example.com", "Zoë Roe", "Zoe@example.com", "sales")


@pytest.mark.parametrize(
    ("text", "ignored"),
    [
        ("Name\tEmail\tGroup\r\nZoë Roe\tZoe@example.com\tsales\r\n\t\t\r\n", []),
        ('\ufeffGROUP;E-Mail address;Full_name\rsales; "Zoe@example.com";Zoe\u0308\xa0Roe;', []),
        ("First name,Name,Mail,Group\nZoë,Roe,Zoe@example.com,sales", []),
        ("Given name,Surname,Mail,Group\nZoë,Roe,Zoe@example.com,sales", []),
        ('May\n\nName,Note,Mail,Group\nZoë Roe,"a;\nb",Zoe@example.com,sales', ["May", "Note"]),
    ],
)
def test_a_header_says_what_each_column_is(text, ignored):
    assert read(text) == ([ZOE], ignored)


def test_a_single_column_needs_no_header():
    guests = [Guest("Tom-OHara", "Tom O'Hara", "", ""), Guest("a@b.test", "", "a@b.test", "")]
    assert read("Tom O'Hara\t\n\na@b.test") == (guests, [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Zoe\tsales", "Line 1 has several columns"),
        ("a@b.test; c@b.test", "Line 1 has several columns"),
        ("Name,Group\nRoe, Zoe,sales", "Line 2 has more cells"),
        ("Email\tMail\na@b\tc@d", "Line 1 has two headings"),
        ("a@b.test\n\nA@b.test", "Line 3 gives the same device name as line 1"),
        ("Email\n#N/A", "“#N/A”"),
        ("Name\tGroup\nZoe\tField sales", "“Field sales”"),
        ("Name\tGroup\n\tsales", "Line 2 has neither"),
        ('Name\n"Zoe\nTom', "Line 2 has a line break"),
        ("Name", "has 0"),
        ("x\n" * (MAX_GUESTS + 1), "has 101"),
    ],
)
def test_what_would_need_a_guess_is_refused(text, cause):
    with pytest.raises(Invalid) as raised:
        read(text)
    assert cause in raised.value.text


def test_a_written_table_is_read_back_and_a_damaged_one_gives_only_valid_guests():
    for random in map(Random, range(300)):
        names = [str(n) + "".join(random.choices(',;|é"x', k=4)) for n in range(3)]
        writer = csv.writer(out := io.StringIO(), delimiter=random.choice(SEPARATORS))
        writer.writerows([("Group", "Name"), *(("g", name) for name in names)])
        text = out.getvalue()
        assert [each.full_name for each in read(text)[0]] == names
        at = random.randrange(len(text))
        try:
            guests, _ = read(text[:at] + random.choice('\0\r\t",@\u2028') + text[at + 1 :])
        except Invalid:
            continue
        for each in guests:
            validation.check_name(each.name)
            validation.check_owner_and_group(each.full_name, each.group)
