"""Parses a broker URL into hosts, virtual host, login and TLS options."""

import ssl
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

from msgspec import Struct

from postroom.brokers import secrets_file
from postroom.errors import SettingsError, did_you_mean
from postroom.url import checked_namespace, masked, split

PORTS: Final = {"amqp": 5672, "amqps": 5671}
TLS_OPTIONS: Final = ("cafile", "certfile", "keyfile", "verify")
HEARTBEAT: Final = 15  # seconds; silence is noticed within twice that


class Address(Struct, frozen=True):
    """A parsed broker URL. ``tls`` is None for plain TCP, and otherwise has the URL's options."""

    hosts: tuple[tuple[str, int], ...]
    user: str
    vhost: str
    tls: dict[str, str] | None
    heartbeat: int
    namespace: str = ""


def parse(url: str) -> Address:
    """Parses ``amqp://user@host1,host2:5673/vhost`` or ``amqps://…?cafile=/etc/ca.pem``. Raises SettingsError.

    The default virtual host is ``/``. ``heartbeat`` is the heartbeat interval in seconds (1 to 600;
    https://www.rabbitmq.com/docs/uri-query-parameters), and ``namespace`` is the setting of that name. ``amqps`` also
    takes ``cafile`` (replaces the system's CAs), ``certfile`` and ``keyfile`` (a client certificate) and
    ``verify=none``.
    """
    parts = split(url)
    if parts.scheme not in PORTS:
        raise SettingsError("the broker URL must begin with amqp:// or amqps://, with both slashes")
    hosts = []
    for text in parts.hosts.split(","):
        host = host_and_port(text, PORTS[parts.scheme])
        if host is None:
            raise SettingsError(f"the broker URL {masked(url)!r} names no host: write amqp://user@host:5672/vhost")
        hosts.append(host)
    options = dict(parse_qsl(parts.query, keep_blank_values=True))
    known = ("heartbeat", "namespace", *(TLS_OPTIONS if parts.scheme == "amqps" else ()))
    for name in options:
        if name not in known:
            # Not quoted: without an @ it may be part of a password.
            raise SettingsError(f"the broker URL has an unknown option after its ?{did_you_mean(name, known)}")
    if options.get("verify", "none") != "none":
        raise SettingsError(f"verify={options['verify']} in the broker URL: the only choice is verify=none")
    for name in ("cafile", "certfile", "keyfile"):
        if name in options and not Path(options[name]).is_absolute():
            raise SettingsError(f"{name}={options[name]} in the broker URL must be an absolute path")
    heartbeat = options.get("heartbeat", str(HEARTBEAT))
    if not (heartbeat.isascii() and heartbeat.isdigit() and 1 <= int(heartbeat) <= 600):
        raise SettingsError(f"heartbeat={heartbeat} in the broker URL: give whole seconds, 1 to 600")
    return Address(
        hosts=tuple(hosts),
        user=parts.user or "guest",
        vhost=unquote(parts.path) or "/",
        tls=options if parts.scheme == "amqps" else None,
        heartbeat=int(heartbeat),
        namespace=checked_namespace(options.get("namespace", ""), "the broker URL"),
    )


def password(url: str, secrets: str | None) -> str:
    """Returns the password from the secrets file if there is one, else from the URL, else ``guest``. It is read again
    for each connection, so that a changed password takes effect. Raises SettingsError."""
    if secrets is None:
        return split(url).password or "guest"
    return secrets_file.password(secrets, "rabbitmq_password")


def host_and_port(text: str, default_port: int) -> tuple[str, int] | None:
    """Parses ``host``, ``host:port`` or ``[IPv6]:port``. Returns None for anything else."""
    host, port = text, ""
    if text.startswith("["):  # an IPv6 address
        host, _, rest = text[1:].partition("]")
        port = rest.removeprefix(":")
    elif ":" in text:
        host, _, port = text.partition(":")
    if not host or not (port == "" or (port.isascii() and port.isdigit() and 0 < int(port) < 65536)):
        return None
    return host, int(port) if port else default_port


def tls_context(options: dict[str, str]) -> ssl.SSLContext:
    """Returns a context that verifies the broker's certificate and host name, unless ``verify=none``. Each connection
    gets a new one, so that renewed certificates take effect. Raises SettingsError if a file cannot be read."""
    try:
        context = ssl.create_default_context(cafile=options.get("cafile"))
        # Python 3.13 and newer set this flag. It rejects certificates without an authority key identifier, such as
        # those that RabbitMQ's own TLS guide creates.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if "certfile" in options:
            context.load_cert_chain(options["certfile"], options.get("keyfile"))
    except (OSError, ssl.SSLError) as error:
        raise SettingsError(f"the broker URL's TLS files cannot be used: {error}") from error
    if options.get("verify") == "none":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
