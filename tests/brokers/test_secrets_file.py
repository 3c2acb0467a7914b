"""The secrets file as people write it."""

import traceback

import pytest

from postroom.brokers.secrets_file import read_password
from postroom.errors import SettingsError


def read(tmp_path, text):
    file = tmp_path / "secrets.ini"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    return read_password(str(file), "postgresql_password")


@pytest.mark.parametrize("password", ["hunter2", "50%#a;b=c", "%(x)s:[ü]", "#a", "[a]", "YWJj==", '{"a', "'a b"])
@pytest.mark.parametrize(
    "form",
    [
        "{}",
        "\ufeff{}\r\n\r\n",
        "\ufeff[secrets]\r\npostgresql_password = {}\r\n",
        "# production\n[old]\npostgresql_password = other\n[secrets]\nrabbitmq_password = a\npostgresql_password={}",
    ],
)
def test_the_password_is_found(tmp_path, form, password):
    assert read(tmp_path, form.format(password)) == password


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("POSTGRES_PASSWORD=hunter2\n", "neither one password nor an INI file"),
        ("export PGPASSWORD=hunter2\n", "neither one password nor an INI file"),
        ("RABBITMQ_DEFAULT_PASS=hunter2\n", "neither one password nor an INI file"),
        ("POSTGRES_USER=app\nPOSTGRES_PASSWORD=hunter2\n", "neither one password nor an INI file"),
        ('{"password": "hunter2"}', "neither one password nor an INI file"),
        ("# production\nhunter2\n", "line 2 is in no section"),
        ('"hunter2"\r\n', "quotes around it"),
        ("[secrets]\npostgresql_password = 'hunter2'\n", "quotes around it"),
        ("[secrets]\npostgresql_password = hunter2  # rotated in May\n", "a comment after it"),
        ("[secrets]\nother = x\npostgresql_password hunter2\n", "no = in line 3"),
        ("", "is empty"),
        ("\ufeff \r\n", "is empty"),
        ("[secrets]\npostgresql_password =\nrabbitmq_password = hunter2\n", "is empty"),
        ("[secrets]\n", "has no postgresql_password"),
        ("[database]\npostgresql_password = hunter2\n", r"no postgresql_password in a section \[secrets\]"),
        ("[secrets]\npostgresql_password = hunter2\npostgresql_password = hunter3\n", "repeats a name in line 3"),
        ("[secrets]\npostgresql_password = hunter2\n  rabbitmq_password = hunter3\n", "an indented line"),
        (b"[secrets]\npostgresql_password = hunter2\xfc\n", "not UTF-8"),
        ("hunter2\r\n".encode("utf-16"), "not UTF-8"),
    ],
)
def test_an_error_names_the_file_and_the_cause_but_no_password(tmp_path, text, cause):
    with pytest.raises(SettingsError, match=cause) as raised:
        read(tmp_path, text)
    assert "secrets.ini" in str(raised.value)
    assert "hunter" not in "".join(traceback.format_exception(raised.value))
