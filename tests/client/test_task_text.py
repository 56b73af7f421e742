"""What a task of `nefia.Worker` raises is stored without the environment's secrets."""

from nefia.client.task_text import error_text


def test_an_error_has_no_password_and_no_key(monkeypatch):
    monkeypatch.setenv("DATABASE_URL", "postgres://app:s3cr3t-pw@db.example.com/shop")
    monkeypatch.setenv("API_KEY", "Zq7Xw9Kp2Vb5")
    error = OSError("cannot reach postgres://app:s3cr3t-pw@db.example.com/shop with Zq7Xw9Kp2Vb5")

    assert error_text(error) == (
        "OSError('cannot reach postgres://app:***@db.example.com/shop with ***')"
    )
