"""Parses a broker URL into hosts, virtual host, login and TLS options."""

import ssl
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

from msgspec import Struct

from postroom.base.url import masked, split, unknown_option, validate_namespace
from postroom.brokers import secrets_file
from postroom.errors import SettingsError

PORTS: Final = {"amqp": 5672, "amqps": 5671}
TLS_OPTIONS: Final = ("cafile", "certfile", "keyfile", "verify")
HEARTBEAT: Final = 15  # seconds; silence is noticed within twice that

_RENAMED: Final = {
    "cacertfile": "cafile",
    "ssl_ca_certs": "cafile",
    "ssl_certfile": "certfile",
    "ssl_keyfile": "keyfile",
    "ssl_cert_reqs": "verify",
}
"""The names that are used here for options of RabbitMQ's own clients and of Celery."""

_IGNORED: Final = (
    "blocked_connection_timeout",
    "channel_max",
    "connect_timeout",
    "connection_attempts",
    "connection_timeout",
    "frame_max",
    "locale",
    "retry_delay",
    "socket_timeout",
)
"""The options in an application's URL that only tune its own client."""

_ADVICE: Final = {
    **dict.fromkeys(TLS_OPTIONS, "it needs TLS, so begin the URL with amqps://"),
    "ssl": "write amqps:// for TLS or amqp:// for none, and remove the option",
    "ssl_options": "write cafile=, certfile= and keyfile=, each with an absolute path",
    "server_name_indication": "remove it, and write the name in the certificate as the host",
}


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
    ``verify=none``. The options of other clients are translated.
    """
    parts = split(url)
    if parts.scheme not in PORTS:
        raise SettingsError("the broker URL must begin with amqp:// or amqps://, with both slashes")
    scheme, options = _options(url, parts.scheme, parse_qsl(parts.query, keep_blank_values=True))
    hosts = []
    for text in parts.hosts.split(","):
        host = host_and_port(text, PORTS[scheme])
        if host is None:
            raise SettingsError(f"the broker URL {masked(url)!r} names no host: write amqp://user@host:5672/vhost")
        hosts.append(host)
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
        tls=options if scheme == "amqps" else None,
        heartbeat=int(heartbeat),
        namespace=validate_namespace(options.get("namespace", ""), "the broker URL"),
    )


def _options(url: str, scheme: str, query: list[tuple[str, str]]) -> tuple[str, dict[str, str]]:
    """Returns the scheme, which ``ssl=true`` turns into ``amqps``, and the options. Raises SettingsError."""
    if any(name == "ssl" and value.lower() in ("true", "1") for name, value in query):
        scheme = "amqps"
    redundant = ("true", "1") if scheme == "amqps" else ("false", "0")
    known_names = ("heartbeat", "namespace", *(TLS_OPTIONS if scheme == "amqps" else ()))
    options = {}
    for given_name, value in query:
        name = _RENAMED.get(given_name, given_name)
        if name in known_names:
            options[name] = value
        elif name not in _IGNORED and not (name == "ssl" and value.lower() in redundant):
            raise unknown_option(url, given_name, known_names, _ADVICE.get(name, ""))
    verify = options.pop("verify", "required").lower().removeprefix("verify_").removeprefix("cert_")
    if verify == "none":
        options["verify"] = verify
    elif verify not in ("peer", "required"):
        raise SettingsError(
            f"the option 'verify' in the URL {masked(url)!r} has an unknown value: remove it to verify the broker's "
            "certificate, or write verify=none"
        )
    return scheme, options


def current_password(url: str, secrets: str | None) -> str:
    """Returns the password from the secrets file if there is one, else from the URL, else ``guest``. Call it for each
    connection, so that a changed password takes effect."""
    if secrets is None:
        return split(url).password or "guest"
    return secrets_file.read_password(secrets, "rabbitmq_password")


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
        # This default flag rejects certificates without an authority key identifier, such as those that
        # RabbitMQ's own TLS guide creates.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if "certfile" in options:
            context.load_cert_chain(options["certfile"], options.get("keyfile"))
    except (OSError, ssl.SSLError) as error:
        raise SettingsError(f"the broker URL's TLS files cannot be used: {error}") from error
    if options.get("verify") == "none":
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
