"""Tests TLS to RabbitMQ: trusted certificates, errors for untrusted ones, and renewal at run time."""

import asyncio
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from postroom.base.wire.message import Message, new_id
from postroom.brokers.rabbitmq.broker import RabbitMQBroker
from postroom.brokers.rabbitmq.session import RabbitMQSession
from postroom.errors import BrokerError, SettingsError
from testbed.proxy import Proxy
from testbed.rabbit import RabbitNode, free_ports
from testbed.waiting import STARTUP_TIMEOUT, TIMEOUT, eventually
from tests.brokers.rabbitmq.sessions import Recorder, consuming

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.skipif(shutil.which("openssl") is None, reason="TLS IS NOT TESTED: openssl is not installed"),
]


class Authority:
    """A certificate authority and one certificate by it, for ``localhost``, as files in a folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.ca, self.certificate, self.key = folder / "ca.pem", folder / "server.pem", folder / "server.key"
        ca_key, request, names = folder / "ca.key", folder / "request.pem", folder / "names"
        # Without the key identifiers, as RabbitMQ's own TLS guide makes them.
        names.write_text("subjectAltName=DNS:localhost\nsubjectKeyIdentifier=none\nauthorityKeyIdentifier=none\n")
        new = ("req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
        _openssl(*new, "-x509", "-days", "2", "-subj", "/CN=our authority", "-keyout", ca_key, "-out", self.ca)
        _openssl(*new, "-subj", "/CN=localhost", "-keyout", self.key, "-out", request)
        signing = ("x509", "-req", "-days", "2", "-in", request, "-CA", self.ca, "-CAkey", ca_key)
        _openssl(*signing, "-CAcreateserial", "-extfile", names, "-out", self.certificate)
        self.key.chmod(0o644)

    def install(self, folder: Path) -> None:
        """Puts the server's files where it looks for them."""
        for source in (self.certificate, self.key):
            shutil.copy(source, folder / source.name)


def _openssl(*words: object) -> None:
    subprocess.run(["openssl", *map(str, words)], check=True, capture_output=True)


class Site:
    """A RabbitMQ behind a proxy that takes TLS off, at ``port``. ``first`` is the authority it begins with, and
    ``folder`` where its files are."""

    port: int

    def __init__(self, folder: Path, node: RabbitNode) -> None:
        self.folder = folder
        self.node = node
        self.first, self.second = Authority(folder / "first"), Authority(folder / "second")
        self.first.install(folder)
        self._listen()

    def _listen(self) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._load()
        self._proxy = Proxy(self.node.port, self._context)
        self.port = self._proxy.port

    def _load(self) -> None:
        self._context.load_cert_chain(self.folder / "server.pem", self.folder / "server.key")

    def renew(self, authority: Authority) -> None:
        """The server has a certificate of this authority, and all connections are lost."""
        authority.install(self.folder)
        self._load()
        self._proxy.cut()

    def end(self) -> None:
        self._proxy.close()

    def url(self, cafile: Path, host: str = "localhost") -> str:
        return f"amqps://guest:guest@{host}:{self.port}/%2F?cafile={cafile}"


class OwnTLS(Site):
    """RabbitMQ's own TLS, on a node that is started for it."""

    def __init__(self, folder: Path) -> None:
        (self.port,) = free_ports(1)
        config = (
            f"listeners.ssl.1 = 127.0.0.1:{self.port}\n"
            f"ssl_options.certfile = {folder}/server.pem\n"
            f"ssl_options.keyfile = {folder}/server.key\n"
        )
        super().__init__(folder, RabbitNode(config))

    def _listen(self) -> None:
        self.node.start()  # waits for the plain port; RabbitMQ 4.3 opens the other one after it
        eventually(self._listens, "the TLS port is open", STARTUP_TIMEOUT)

    def _listens(self) -> bool:
        with socket.socket() as trying:
            return trying.connect_ex(("127.0.0.1", self.port)) == 0

    def renew(self, authority: Authority) -> None:
        authority.install(self.folder)
        self.node.evaluate("ssl:clear_pem_cache()")  # as it does by itself every two minutes
        self.node.evaluate('[rabbit_networking:close_connection(Pid, "") || Pid <- rabbit_networking:connections()]')

    def end(self) -> None:
        self.node.destroy()


@pytest.fixture(scope="module", params=["proxy", "own"])
def site(
    request: pytest.FixtureRequest, rabbit_installed: None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("tls")
    new_site = Site(folder, request.getfixturevalue("rabbit_node")) if request.param == "proxy" else OwnTLS(folder)
    yield new_site
    new_site.end()


@pytest.mark.slow
def test_an_untrusted_peer_is_refused_with_the_reason(site: Site) -> None:
    cases = (
        (site.url(site.second.ca), "its certificate is not trusted"),
        (site.url(site.first.ca, "127.0.0.1"), r"its certificate is not trusted \(IP address mismatch"),
        (f"amqps://guest:guest@localhost:{site.port}/%2F", "its certificate is not trusted"),
        (f"amqps://guest:guest@localhost:{site.node.port}/%2F?cafile={site.first.ca}", "(?i)ssl"),
    )
    for url, reason in cases:
        with pytest.raises(BrokerError, match=reason):
            RabbitMQBroker(url, None).declare("q")
    with pytest.raises(SettingsError, match="the broker URL's TLS files cannot be used"):
        RabbitMQBroker(site.url(site.folder / "missing.pem"), None).declare("q")
    RabbitMQBroker(site.url(site.first.ca), None).declare("q")


@pytest.mark.medium
def test_certificates_of_rabbitmqs_own_guide_are_trusted(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the broker's connections and by those to its management API, also where Python is as strict as from 3.13
    on."""
    as_before = ssl.create_default_context

    def strict(*arguments: Any, **others: Any) -> ssl.SSLContext:
        context = as_before(*arguments, **others)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", strict)
    RabbitMQBroker(site.url(site.first.ca), None).declare("q")
    with pytest.raises(BrokerError, match="its certificate is not trusted"):
        RabbitMQBroker(site.url(site.second.ca), None).declare("q")
    with management(site.first) as url:
        assert RabbitMQBroker(site.url(site.first.ca), None, url).queues() == ["known"]
        assert RabbitMQBroker(site.url(site.second.ca), None, url).queues() == []


@contextmanager
def management(authority: Authority) -> Iterator[str]:
    """What answers as the management API of a broker that has the queue ``known``, by HTTPS."""

    class Answers(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b'[{"name": "known"}, {"name": "known.dead"}]')

        def log_message(self, format: str, *args: Any) -> None:
            return

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.certificate, authority.key)
    server = HTTPServer(("127.0.0.1", 0), Answers)
    server.handle_error = lambda *_: None  # type: ignore[method-assign]  # who does not trust it hangs up
    server.socket = context.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"https://guest@localhost:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.medium
def test_renewed_certificates_are_taken_up(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """The server's first, then the authority's, as it happens; no process is started again."""
    ours = site.folder / "ours.pem"
    shutil.copy(site.first.ca, ours)
    broker = RabbitMQBroker(site.url(ours), None)

    def publish() -> str:
        sent = Message(new_id(), b"{}", {}, time.time())
        broker.publish("renewed", [sent], 0, 30)
        return sent.id

    async def body(hold: RabbitMQSession, recorder: Recorder) -> None:
        recorder.act = hold.ack
        hold.subscribe("renewed", 10)
        first = await asyncio.to_thread(publish)
        await recorder.until(lambda: [each.message.id for each in recorder.deliveries] == [first])
        await asyncio.to_thread(site.renew, site.second)
        await recorder.until(lambda: "lost" in recorder.kinds())
        async with asyncio.timeout(TIMEOUT):
            while "its certificate is not trusted" not in caplog.text:
                await asyncio.sleep(0.02)
        assert "regained" not in recorder.kinds()
        shutil.copy(site.second.ca, ours)
        await recorder.until(lambda: "regained" in recorder.kinds())
        second = await asyncio.to_thread(publish)
        await recorder.until(lambda: recorder.deliveries[-1].message.id == second)

    try:
        consuming(broker, body)
    finally:
        broker.close()
        site.renew(site.first)
    assert "guest:guest" not in caplog.text
