"""The mail server's limits, which the tests and the soak of the email app rely on."""

import smtplib

import pytest

from testbed.smtp import MailServer
from testbed.waiting import TIMEOUT, eventually


def connect(server: MailServer) -> smtplib.SMTP:
    return smtplib.SMTP("127.0.0.1", server.port, local_hostname="localhost", timeout=TIMEOUT)


def send(client: smtplib.SMTP) -> None:
    client.sendmail("shop@example.com", ["ada@example.com"], "Subject: Hello\r\n\r\nHello")


def send_without_waiting(client: smtplib.SMTP) -> None:
    client.ehlo()
    client.mail("shop@example.com")
    client.rcpt("ada@example.com")
    client.docmd("DATA")
    client.send("Hello\r\n.\r\n")


def test_a_connection_over_the_limit_is_refused_until_another_ends():
    with MailServer(connection_limit=2) as server:
        with connect(server), connect(server):
            with pytest.raises(smtplib.SMTPConnectError, match=r"421.*too many connections"):
                connect(server)
            assert server.open_connections == 2
        eventually(lambda: server.open_connections == 0)
        with connect(server) as client:
            send(client)
    assert (server.sessions, server.most_connections, len(server.refused_for_limit)) == (4, 2, 1)


def test_the_limit_can_refuse_a_mail_instead_of_its_connection():
    with MailServer(connection_limit=1, limit_after_data=True, seconds_per_mail=0.2) as server:
        with connect(server) as first, connect(server) as second:
            send_without_waiting(first)
            with pytest.raises(smtplib.SMTPDataError, match=r"432.*Concurrent connections"):
                send(second)
            assert first.getreply()[0] == 250
        assert len(server.received) == 1


def test_a_slow_mail_arrives_although_its_client_has_left():
    with MailServer(seconds_per_mail=0.05) as server:
        client = connect(server)
        send_without_waiting(client)
        client.close()
        eventually(lambda: server.received)


def test_mail_over_the_quota_is_refused_until_the_quota_is_lifted():
    with MailServer(quota=1) as server, connect(server) as client:
        send(client)
        with pytest.raises(smtplib.SMTPDataError, match=r"550.*5\.4\.5 Daily"):
            send(client)
        server.quota = None
        send(client)
    assert (len(server.received), len(server.refused_for_quota)) == (2, 1)


def test_a_new_password_ends_the_old_logins():
    with MailServer(password="old") as server:
        with connect(server) as client:
            with pytest.raises(smtplib.SMTPSenderRefused, match="530"):
                send(client)
            client.login("shop", "old")
            send(client)
            server.password = "new"
            with pytest.raises(smtplib.SMTPSenderRefused, match="421"):
                send(client)
        with connect(server) as client:
            with pytest.raises(smtplib.SMTPAuthenticationError, match="535"):
                client.login("shop", "old")
            client.login("shop", "new")
            send(client)
    assert (len(server.received), len(server.refused_logins)) == (2, 1)
