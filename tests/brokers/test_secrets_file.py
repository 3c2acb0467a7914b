"""The secrets file as people write it."""

import pytest

from postroom.brokers.connect import connect
from postroom.brokers.secrets_file import passwords
from postroom.errors import BrokerError, SettingsError
from testbed.postgres import OWNER, Postgres
from testbed.waiting import eventually
from tests.brokers.conformance.site import new_queue

NAME = "postgresql_password"


def read(tmp_path, text):
    file = tmp_path / "secrets.ini"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    return list(passwords(str(file), NAME))


@pytest.mark.parametrize("password", ["hunter2", "50%#a;b=c", "%(x)s:[ü]"])
@pytest.mark.parametrize(
    "form",
    [
        "{}\n",
        '"{}"\r\n',
        "# production\n{}\n",
        "\ufeff[secrets]\r\npostgresql_password = {}\r\n",
        '[secrets]\npostgresql_password = "{}"  # rotated in May\n',
        "[secrets]\npostgresql_password = {} ; rotated in May\n",
        "[Secrets]\rPostgreSQL_Password: '{}'\r",
        "[secrets]\nrabbitmq_password = other\n  postgresql_password = {}\xa0\n",
        "[old]\npostgresql_password = other\n[ secrets ]\npostgresql_password={}",
        "postgresql_password = {}",
        "export RABBITMQ_PASSWORD=other\nexport POSTGRESQL_PASSWORD='{}'\n",
        "POSTGRES_USER=app\nPOSTGRES_PASSWORD={}\n",
        "DB_USER=app\nDB_PASSWORD={}\n",
        '{{\n  "username": "app",\n  "Password": "{}",\n  "port": 5432\n}}\n',
    ],
)
def test_the_password_is_found(tmp_path, form, password):
    assert read(tmp_path, form.format(password))[0] == password


@pytest.mark.parametrize("password", ['"quoted"', "a #b", "'a' ; b", "#a", "[a]", "YWJj==", "password=a", '{"a'])
@pytest.mark.parametrize("form", ["{}\n", "[secrets]\npostgresql_password = {}\n"])
def test_a_password_that_looks_like_syntax_is_still_tried(tmp_path, form, password):
    assert password in read(tmp_path, form.format(password))


def test_a_password_may_have_two_lines(tmp_path):
    assert read(tmp_path, "YWJj\nZGVm==\n") == ["YWJj\nZGVm=="]


def test_the_reading_that_was_accepted_is_tried_first(tmp_path):
    assert read(tmp_path, '"a"') == ["a", '"a"']
    assert next(passwords(str(tmp_path / "secrets.ini"), NAME)) == '"a"'


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("rabbitmq_password = hunter2\n", "line 1"),
        ("[secrets]\nother = x\npostgresql_password hunter2\n", "line 3"),
        ('{"rabbitmq_password": "hunter2"}', 'JSON, but has no text under "postgresql_password"'),
        ("[database]\npostgresql_password = hunter2\n", "line 2"),
        ("[secrets]\npostgresql_password = hunter2\npostgresql_password = hunter3\n", "lines 2 and 3"),
        (b"[secrets]\npostgresql_password = hunter2\xfc\n", "line 2"),
    ],
)
def test_an_error_names_the_file_and_the_line(tmp_path, text, line):
    with pytest.raises(SettingsError, match=line) as raised:
        read(tmp_path, text)
    assert "secrets.ini" in str(raised.value)
    assert "hunter" not in str(raised.value)


def logs_in(tmp_path, url, name, value):
    file = tmp_path / "secrets.ini"
    file.write_text(f"[secrets]\n{name} = {value}\n")
    broker = connect(url, str(file))
    try:
        broker.declare(new_queue())
    except BrokerError as error:
        assert "password" in str(error)  # noqa: PT017
        return False
    finally:
        broker.close()
    return True


@pytest.mark.medium
@pytest.mark.postgres
def test_postgresql_decides_whether_quotes_belong_to_the_password(tmp_path):
    with Postgres() as server:
        server.execute("""CREATE ROLE quoting LOGIN SUPERUSER PASSWORD '"a" # b'""")
        rules = f"host all {OWNER} 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        (server.folder / "data/pg_hba.conf").write_text(rules)
        server.execute("SELECT pg_reload_conf()")
        url = server.address("postgres", "quoting")
        eventually(lambda: not logs_in(tmp_path, url, NAME, '"wrong"'))
        assert logs_in(tmp_path, url, NAME, """'"a" # b'  # a comment""")
        assert logs_in(tmp_path, url, NAME, '"a" # b')


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_rabbitmq_decides_whether_a_comment_belongs_to_the_password(tmp_path, rabbit_node):
    rabbit_node.add_user("commenting", "a # b")
    rabbit_node.set_permissions("/", "commenting", ".*", ".*", ".*")
    url = rabbit_node.url.replace("guest:guest", "commenting")
    assert logs_in(tmp_path, url, "rabbitmq_password", "a # b")
    assert logs_in(tmp_path, url, "rabbitmq_password", '"a # b"  # a comment')
