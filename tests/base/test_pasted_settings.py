"""Settings as people paste them. The URLs of brokers are only parsed."""

import base64
import hmac
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import urlsplit

import pytest
from psycopg.conninfo import conninfo_to_dict

from postroom import configure
from postroom.base.settings import SETTINGS
from postroom.brokers.postgresql import address as postgresql
from postroom.brokers.rabbitmq import address as rabbitmq
from postroom.core.runtime import runtime
from postroom.errors import SettingsError
from postroom.live import token
from postroom.operate.health.alert_delivery import send
from postroom.operate.health.alert_incidents import Incident
from postroom.operate.health.alert_messages import AlertMessage
from tests.base.isolated_settings import own_settings  # noqa: F401

VALUES = {
    "broker": "sqlite:///jobs.db",
    "namespace": "shop",
    "environment": "production",
    "secrets": "secrets.ini",
    "app": "shop",
    "publish_timeout": "2.5",
    "management": "http://127.0.0.1:15672",
    "outbox": "shop.database:connect",
    "live_url": ":8001/live/",
    "live_origins": "https://example.com",
    "live_audiences": "shop.live.audiences",
    "live_queues": "shop.live.queues",
    "alerts": "smtp://localhost/ops@example.com",
    "dashboard_url": "https://example.com/queues/",
    "celery": "shop.celery:app",
    "release": "1.2",
    "history": "sqlite:///history.db",
    "history_days": "3",
    "history_size": "500MB",
    "keep_details": "failures",
    "encryption_keys": "A" * 43 + "=",
}
SURROUNDINGS = ["{}\n", "{}\r\n", "\ufeff{}\r", " \t{}\xa0"]


@pytest.mark.parametrize("source", ["environment", "application", "flag"])
def test_what_surrounds_a_setting_changes_nothing(monkeypatch, tmp_path, source):
    assert {*VALUES, "programs", "live_secret"} == set(SETTINGS)

    def settings(form):
        values = {name: form.format(value) for name, value in VALUES.items()}
        if source == "environment":
            for name, value in values.items():
                monkeypatch.setenv(f"POSTROOM_{name.upper()}", value)
        elif source == "flag":
            runtime.override(**values)
        else:
            values["live_origins"] = [values["live_origins"]]
            runtime.current().configuration.use(values, tmp_path, "POSTROOM in settings")
        return runtime.settings()

    plain = settings("{}")
    for form in SURROUNDINGS:
        assert settings(form) == plain


@pytest.mark.parametrize("name", sorted(VALUES.keys() - {"release"}))
@pytest.mark.parametrize(("form", "cause"), [('"{}"\r', "quotes"), ("'{}'", "quotes"), ("{}\u200b", r"U\+200B")])
def test_quotes_and_invisible_characters_are_refused(monkeypatch, name, form, cause):
    monkeypatch.setenv(f"POSTROOM_{name.upper()}", form.format(VALUES[name]))
    with pytest.raises(SettingsError, match=cause) as raised:
        runtime.settings()
    assert f"POSTROOM_{name.upper()}" in str(raised.value)
    assert VALUES[name] not in str(raised.value)


def test_a_blank_variable_is_not_set_and_a_command_keeps_its_quotes(monkeypatch):
    monkeypatch.setenv("POSTROOM_BROKER", "\r")
    configure(broker="memory://", programs={"web": "\ufeff'my server' 'a b'\xa0"})
    assert (runtime.settings().broker, runtime.settings().programs) == ("memory://", {"web": ["my server", "a b"]})


def test_white_space_around_the_secret_does_not_invalidate_tokens():
    secret = "0123456789abcdef" * 2
    secrets = []
    for form in ("{}", *SURROUNDINGS):
        configure(live_secret=form.format(secret))
        secrets.append(runtime.settings().live_secret)
    for signing in secrets:
        assert {token.check(each, token.issue(signing, 7, [])).user for each in secrets} == {"7"}
    with pytest.raises(token.BadToken):
        token.check(secret, token.issue(secret + "x", 7, []))


def test_tokens_are_signed_without_a_line_end():
    secret = "x" * 32
    configure(live_secret=f"{secret}\n")
    payload, _, signature = token.issue(runtime.settings().live_secret, 7, []).partition(".")
    expected = hmac.digest(f"postroom live token:{secret}".encode(), payload.encode(), "sha256")
    assert base64.urlsafe_b64decode(f"{signature}=") == expected


URL = "postgresql://app:secret@db1:6543/shop"
PLAIN = {"user": "app", "password": "secret", "host": "db1", "port": "6543", "dbname": "shop"}


@pytest.mark.parametrize(
    ("given", "found"),
    [
        (f"{URL}?pgbouncer=true&connection_limit=1&schema=public", {}),
        ("postgresql://app:12/a #b@db1:6543/shop", {"password": "12/a #b"}),
        (f"{URL}?sslmode=require", {"sslmode": "require"}),
        (f"{URL}?sslmode=require&supa=base-pooler.x", {"sslmode": "require"}),
        (f"{URL}?sslmode=require&channel_binding=require\n", {"channel_binding": "require"}),
        (f"{URL}?schema=shop&namespace=shop", {}),
        (f"{URL}?ssl=1", {"sslmode": "require"}),
        (f"{URL}?sslmode=verify-full&ssl=true", {"sslmode": "verify-full"}),
        (f"{URL}?ssl=true&sslmode=prefer", {"sslmode": "require"}),
        (f"{URL}?sslmode=no-verify", {"sslmode": "require"}),
        ("postgresql+asyncpg://app:secret@db1:6543/shop", {}),
        ("postgres://app:100%beef@db1:6543/shop", {"password": "100%beef"}),
        ("postgres://app:a;b,c?d=e#f@g@db1:6543/shop", {"password": "a;b,c?d=e#f@g"}),
        ("jdbc:postgresql://db1:6543/shop?user=app&password=secret&ssl=true", {"sslmode": "verify-full"}),
        (
            "jdbc:postgresql://db1:6543/shop?user=a%40b&password=c%40d%23e&sslMode=require&channelBinding=require",
            {"user": "a@b", "password": "c@d#e", "sslmode": "require", "channel_binding": "require"},
        ),
    ],
)
@pytest.mark.parametrize("name", ["broker", "history"])
def test_pasted_postgresql_urls_give_the_right_connection_parameters(name, given, found):
    configure(**{name: given})
    server = postgresql.server(getattr(runtime.settings(), name))
    assert conninfo_to_dict(server.conninfo).items() >= (PLAIN | found).items()


@pytest.mark.parametrize(
    ("given", "same_as"),
    [
        ("pyamqp://guest@mq1//", "amqp://mq1"),
        ("amqps://app:secret@mq1/app?connection_timeout=30", "amqps://app@mq1/app"),
        ("amqp://app:a;b@mq1:5673/prod;pyamqp://app:a;b@mq2/prod;", "amqp://app@mq1:5673,mq2/prod"),
        ("amqp://app@mq1//; amqp://app@mq2", "amqp://app@mq1,mq2"),
        ("amqp://app@mq1;mq2/prod", "amqp://app@mq1,mq2/prod"),
        ("amqp://mq1?ssl=true", "amqps://mq1"),
        ("amqps://mq1?cacertfile=/ca.pem&verify=verify_peer", "amqps://mq1?cafile=/ca.pem"),
        ("amqps://mq1?ssl_cert_reqs=CERT_NONE", "amqps://mq1?verify=none"),
    ],
)
def test_pasted_rabbitmq_urls_equal_their_plain_form(given, same_as):
    configure(broker=given)
    assert rabbitmq.parse(runtime.settings().broker) == rabbitmq.parse(same_as)


@pytest.mark.parametrize(
    ("name", "given", "told"),
    [
        ("broker", f"{URL}?schema=staging", "option 'schema'.*Write namespace="),
        ("broker", f"{URL}?sslaccept=strict", "option 'sslaccept'.*sslmode=verify-full"),
        ("broker", f"{URL}?sslFactory=x", "option 'sslFactory'.*sslmode=verify-full"),
        ("broker", f"{URL}?ssl=maybe", "option 'ssl'.*verify-full"),
        ("broker", f"{URL}?zzz=1", "option 'zzz': remove it"),
        ("broker", "postgresql://db1/shop?password=a&secret=b", "write %26"),
        ("broker", "postgresql://db1/shop;user=app;password=secret", "misplaced options"),
        ("broker", "postgresql://app:[YOUR-PASSWORD]@db1/shop", "placeholder"),
        ("broker", f"{URL}\nDIRECT_URL={URL}", "a second one"),
        ("broker", f"DATABASE_URL={URL}", "a name or a command before its URL"),
        ("broker", f'export DATABASE_URL="{URL}"', "a name or a command before its URL"),
        ("history", f"DATABASE_URL: {URL}", "a name or a command before its URL"),
        ("broker", f"psql '{URL}'", "a name or a command before its URL"),
        ("broker", "postgis://app:secret@db1/shop", "starts with 'postgis'.*postgresql"),
        ("broker", "jdbc:postgresql://db1:6543/shop?user=a@b", "write %40"),
        ("broker", "postgresql://db1/shop?user=a&password=secret#b", "%23 for #"),
        ("broker", "prisma+postgres://accelerate.example.com/?api_key=secret", "starts with 'prisma"),
        ("broker", "Host=db1;Password=secret:x", "list of keywords"),
        ("broker", "amqps://app:secret@mq1;amqp://app:secret@mq2", "differ in more than their hosts"),
        ("broker", "amqps://mq1?ssl=false", "option 'ssl'"),
        ("broker", "amqp://mq1:5671?ssl_cert_reqs=required", "option 'ssl_cert_reqs'.*amqps://"),
        ("broker", "amqps://mq1?verify=optional", "option 'verify'"),
        ("broker", "sqlite:///:memory:", "in memory"),
        ("broker", "sqlite:///jobs.db?timeout=20", "timeout=20.*SQLite takes none"),
        ("history", "sqlite:///:memory:", "in memory"),
        ("history", "secret", "give .off."),
        ("outbox", URL, "write module:function"),
        ("dashboard_url", "https://app:secret@example.com/", "without a login"),
        ("alerts", "smtp://app:secret@mail/ops@example.com?ssl=true", "option 'ssl'.*smtps://"),
        ("alerts", "https://example.com/hook?secret,smtp://app:secret@mail/ops@example.com", "several URLs"),
        ("alerts", "smtp://mail/ops@example.com, https://example.com/secret", "several URLs"),
        ("alerts", "https://example.com/a secret", "must be a webhook"),
    ],
)
def test_an_error_says_what_to_write(tmp_path, name, given, told):
    configure(**{name: given}, base_dir=tmp_path)
    with pytest.raises(SettingsError, match=told) as raised:
        runtime.broker()
    assert "secret" not in str(raised.value)
    assert not list(tmp_path.iterdir())


ALERTS = ["smtps://me@corp.com:{}@mail:465/ops@example.com", "https://me:{}@mail:465/a@b"]


@pytest.mark.parametrize("password", ["a@b", "a:b", "ü b", "a%2Fb"])
@pytest.mark.parametrize("form", ALERTS)
def test_the_password_for_alerts_is_found(form, password):
    configure(alerts=form.format(password))
    parts = urlsplit(runtime.settings().alerts)
    assert (parts.password, parts.hostname, parts.port) == (password, "mail", 465)


@pytest.mark.parametrize("password", ["secret/b", "secret#b", "secret?b", "secret[b]", "/secret"])
@pytest.mark.parametrize("form", ALERTS)
def test_a_password_for_alerts_that_would_end_the_login_is_refused(form, password):
    configure(alerts=form.format(password))
    with pytest.raises(SettingsError, match="percent-encode") as raised:
        runtime.settings()
    assert "secret" not in str(raised.value)


def test_the_management_url_may_come_from_the_address_bar():
    configure(management="https://mq1/#/queues/%2F/mails")
    assert runtime.settings().management == "https://mq1"


def test_a_webhook_gets_the_login_of_its_url():
    received = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            received.append((self.path, self.headers["Authorization"]))
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        configure(alerts=f"http://me:a%2Fb@127.0.0.1:{server.server_port}/hook")
        send(runtime.settings().alerts, AlertMessage([], {"key": Incident("mails", "paused", "", 0.0)}))
    assert received == [("/hook", f"Basic {base64.b64encode(b'me:a/b').decode()}")]


@pytest.mark.parametrize("given", ['sqlite:///jobs.db"', "sqlite:///jobs.db'", "sqlite:///jobs.db;"])
def test_a_stray_character_does_not_name_another_file(monkeypatch, given):
    monkeypatch.setenv("POSTROOM_BROKER", given)
    with pytest.raises(SettingsError, match="would be in the file's name"):
        runtime.settings()


@pytest.mark.parametrize(
    "given",
    [
        f"{URL} # ask ops@example.com",
        "amqp://mq1/prod\t#prod",
        "sqlite:///jobs.db # local",
        "amqp://app:secret@mq1 # ask ops@example.com",
    ],
)
def test_a_comment_after_a_url_is_named_and_never_taken_for_the_host(monkeypatch, given):
    monkeypatch.setenv("POSTROOM_BROKER", given)
    with pytest.raises(SettingsError, match="followed by a comment"):
        runtime.settings()
