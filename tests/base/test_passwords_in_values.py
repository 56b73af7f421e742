"""A password within a variable is masked by itself, in a service's output and a task's result."""

import pytest

from nefia.base.mask import Mask
from nefia.cli.worker.attempts import Secrets

FORMS = (
    "postgres://app:{}@db.example.com/shop",
    "redis://:{}@cache:6379/0",
    "smtp://ann@example.com:{}@mail.example.com",
    "amqp://a:other@one;amqp://b:{}@two",
    "https://{}@git.example.com/shop.git",
    "jdbc:postgresql://db/shop?user=app&password={}&ssl=true",
    "host=db password={} dbname=shop",
    "host=db password = '{}' dbname=shop",
    "Server=db;Pwd={};Database=shop",
    "Driver=x;PWD={{{}}};UID=app",
    '{{"user": "app", "password": "{}"}}',
    "app:{}@tcp(db:3306)/shop",
)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("written", "printed"), [("Zq7X", "Zq7X"), ("4711", "4711"), ("Z%2Fq%407", "Z/q@7")]
)
def test_a_short_password_is_masked(form, written, printed):
    variables = {"DATABASE_URL": form.format(written)}
    line = f"login with {printed} failed"
    assert Mask(variables.items()).line(line) == "login with ${DATABASE_URL} failed"
    in_result = Secrets(variables, ()).mask(line.encode())
    assert in_result == ("login with *** failed", ("DATABASE_URL",))


def test_a_result_keeps_the_rest_of_the_url():
    url = "postgres://app:p@ss/w0rd@db.example.com/shop"
    secrets = Secrets({"DATABASE_URL": url}, ())
    assert secrets.names == ["DATABASE_URL"]
    assert secrets.mask(url.encode())[0] == "postgres://app:***@db.example.com/shop"


def test_values_without_a_password_garble_no_result():
    environment = {
        "REPOSITORY": "ssh://deploy@git.example.com:2222/shop",
        "MAILTO": "mailto:operations@example.com",
        "IMAGE": "shop:latest@sha256:0123",
        "API": "https://api.example.com:8443/v1",
    }
    assert Secrets(environment, ()).names == []
