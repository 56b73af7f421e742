"""Lists of people, as spreadsheets and people write them."""

import csv
import io
from base64 import urlsafe_b64decode
from random import Random

import pytest
from attrs import evolve

from nefia.base.spreadsheets import SEPARATORS
from nefia.portal.downloads import offer_table
from nefia.portal.guest_list import MAX_GUESTS, Guest, GuestList, LeftOut, read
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
    assert read(text) == GuestList([ZOE], ignored, left_out=[])


def test_the_export_of_google_workspace_is_read():
    headings = "First Name [Required],Last Name [Required],Email Address [Required]"
    others = "Password [Required],Status [READ ONLY],New Primary Email [UPLOAD ONLY]"
    rows = "Zoë,Roe,Zoe@example.com,****,Active,\nTom,Poe,tom@example.com,****,Suspended,\n"
    listed = read(f"{headings},{others}\n{rows}")
    assert listed.guests == [evolve(ZOE, group="")]
    assert listed.ignored == ["Password [Required]", "New Primary Email [UPLOAD ONLY]"]
    assert listed.left_out == [LeftOut(3, "Tom Poe", "Status [READ ONLY]: Suspended")]


@pytest.mark.parametrize(
    ("heading", "present", "former"),
    [
        ("accountEnabled", "True", "False"),
        ("Enabled", "TRUE", "FALSCH"),
        ("Status", "ACTIVE", "DEPROVISIONED"),
        ("Status", "", "Archived"),
        ("Block credential", "False", "True"),
        ("suspended", "no", "yes"),
    ],
)
def test_former_staff_are_left_out(heading, present, former):
    listed = read(f"Email,{heading}\na@b.test,{present}\nc@b.test,{former}")
    assert [each.email for each in listed.guests] == ["a@b.test"]
    assert listed.left_out == [LeftOut(3, "c@b.test", f"{heading}: {former}")]


def test_a_row_that_is_left_out_is_neither_checked_nor_counted():
    rows = "".join(f"Person {n},,Active\nPerson {n},#N/A,Suspended\n" for n in range(MAX_GUESTS))
    listed = read(f"Name,Email,Status\n{rows}")
    assert len(listed.guests) == len(listed.left_out) == MAX_GUESTS


@pytest.mark.parametrize(
    ("text", "full_name"),
    [
        ("Name,Surname\nAnn,Roe", "Ann Roe"),
        ("Name,Surname\nAnn Roe,Roe", "Ann Roe"),
        ('Name,Surname\n"Roe, Ann",Roe', "Roe, Ann"),
        ("Name,Surname\nLeena,Lee", "Leena Lee"),
        ("First name,Name\nAnn,Annan", "Ann Annan"),
        ("First name,Name\nAnn,Ann Roe", "Ann Roe"),
        ("Name,First name,Last name\nAnn,Ann,Roe", "Ann Roe"),
        ("Name,First name,Last name\nDr Ann Roe,Ann,Roe", "Dr Ann Roe"),
        ("Name,First name,Last name\nAnn,Ann,", "Ann"),
    ],
)
def test_no_half_of_a_name_is_lost(text, full_name):
    [guest] = read(text).guests
    assert guest.full_name == full_name


def test_two_people_with_one_first_name_get_a_device_each():
    guests = read("Name,Surname\nAnn,Roe\nAnn,Poe").guests
    assert [each.name for each in guests] == ["Ann-Roe", "Ann-Poe"]


@pytest.mark.parametrize(
    ("headings", "email", "ignored"),
    [
        ("User principal name,Note", "first@b.test", "Note"),
        ("Primary Email,Note", "first@b.test", "Note"),
        ("userPrincipalName,Primary Email", "second@b.test", "userPrincipalName"),
        ("userPrincipalName,mail", "second@b.test", "userPrincipalName"),
    ],
)
def test_the_best_column_of_addresses_is_taken(headings, email, ignored):
    listed = read(f"{headings}\nfirst@b.test,second@b.test")
    assert [each.email for each in listed.guests] == [email]
    assert listed.ignored == [ignored]


@pytest.mark.parametrize("row", ["Roe, Zoe", '"Roe, Zoe"'])
def test_below_a_single_heading_a_comma_is_part_of_the_name(row):
    assert read(f"Name\r\n{row}\r\n") == GuestList([Guest("Roe-Zoe", "Roe, Zoe", "", "")], [], [])


def test_no_spreadsheet_finds_a_formula_in_the_links():
    for random in map(Random, range(300)):
        cells = ["".join(random.choices('x;,\t" =+-@', k=5)) for _ in range(3)]
        text = urlsafe_b64decode(offer_table("a.csv", [cells])["content"]).decode("utf-8-sig")
        for separator in ",;\t":
            for quoting in (csv.QUOTE_MINIMAL, csv.QUOTE_NONE):
                [split] = csv.reader([text], delimiter=separator, quoting=quoting)
                assert not [it for it in split if it.lstrip('" \t').startswith((*"=+-@",))], text
        assert [it.replace("'", "") for it in next(csv.reader([text]))] == cells


def test_a_single_column_needs_no_header():
    guests = [Guest("Tom-OHara", "Tom O'Hara", "", ""), Guest("a@b.test", "", "a@b.test", "")]
    assert read("Tom O'Hara\t\n\na@b.test") == GuestList(guests, [], [])


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Zoe\tsales", "Line 1 has several columns"),
        ("a@b.test; c@b.test", "Line 1 has several columns"),
        ("Name,Group\nRoe, Zoe,sales", "Line 2 has more cells"),
        ("Email\tMail\na@b\tc@d", "Line 1 has two headings"),
        ("a@b.test\n\nA@b.test", "Line 3 has a@b.test, as line 1 has"),
        ("Email\n#N/A", "“#N/A”"),
        ("Name\tGroup\nZoe\tField sales", "“Field sales”"),
        ("Name\tGroup\n\tsales", "Line 2 has neither"),
        ('Name\n"Zoe\nTom', "Line 2 has a line break"),
        ("Name", "has 0"),
        ("Name,Status\nZoe,Contractor", "Nobody in this list is active: line 2 has “Status: Contr"),
        ("".join(f"x{n}\n" for n in range(MAX_GUESTS + 1)), "has 101"),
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
        assert [each.full_name for each in read(text).guests] == names
        at = random.randrange(len(text))
        try:
            guests = read(text[:at] + random.choice('\0\r\t",@\u2028') + text[at + 1 :]).guests
        except Invalid:
            continue
        for each in guests:
            validation.check_name(each.name)
            validation.check_owner_and_group(each.full_name, each.group)
