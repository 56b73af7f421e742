"""How the manual's program for a floating IP reads an answer. Nothing here opens a connection."""

import ast

from tests.manual.pages import program


def test_an_address_on_no_server_is_elsewhere_without_the_metadata_service():
    def this_server():
        raise OSError("the metadata service is down")

    statements = ast.parse(program("docs/guides/cloud-and-bgp.md", "floating_ip.py")).body
    [function] = [each for each in statements if getattr(each, "name", "") == "is_elsewhere"]
    answer = {"floating_ip": {"server": None}}
    names = {"ADDRESS": "", "ask": lambda _: answer, "this_server": this_server}
    exec(ast.unparse(function), names)
    assert names["is_elsewhere"]()
