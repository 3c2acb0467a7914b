"""Local fakes of APNs, Firebase and Web Push that follow their documentation, including TLS and HTTP/2.

Clients use the real host names. The variables in ``PushServices.environment`` route them through a local proxy, and
make them trust its certificate authority."""

import asyncio
import hmac
import json
import threading
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import trustme
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import encode_dss_signature
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from msgspec import Struct

from testbed.waiting import STARTUP_TIMEOUT

APNS, APNS_SANDBOX, FCM = "api.push.apple.com", "api.sandbox.push.apple.com", "fcm.googleapis.com"
GOOGLE_LOGIN, MOZILLA = "oauth2.googleapis.com", "updates.push.services.mozilla.com"

APNS_LIMIT = FCM_LIMIT = BROWSER_LIMIT = 4096
"""The maximum size of a payload in bytes."""


class Request(Struct, frozen=True):
    """A request to a push service. The names of its headers are in lower case."""

    host: str
    path: str
    headers: dict[str, str]
    body: bytes

    @property
    def address(self) -> str:
        """The device's address: an APNs token, a Firebase id or a browser's endpoint."""
        if self.host in (APNS, APNS_SANDBOX):
            return self.path.rpartition("/")[2]
        if self.path.startswith("/v1/"):
            message = json.loads(self.body)["message"]
            return str(message.get("fid") or message["token"])
        return f"https://{self.host}{self.path}"


class Reply(Struct, frozen=True):
    """A push service's response. With ``cut``, the service carries out the request, and then closes the connection
    without responding. With ``silent``, it ignores the request."""

    status: int = 200
    json: Any = None
    headers: dict[str, str] = {}
    cut: bool = False
    silent: bool = False


def firebase_error(status: int, code: str, message: str, *details: dict[str, Any]) -> Reply:
    """Returns an error of Firebase with this ``errorCode``."""
    own_detail = {"@type": "type.googleapis.com/google.firebase.fcm.v1.FcmError", "errorCode": code}
    return google_error(status, message, own_detail, *details)


def apple_error_through_firebase(status: int, reason: str) -> Reply:
    """Returns what Firebase answers if Apple has refused a notification with this status and reason."""
    detail = {"@type": "type.googleapis.com/google.firebase.fcm.v1.ApnsError", "statusCode": status, "reason": reason}
    if status == 403:
        return firebase_error(401, "THIRD_PARTY_AUTH_ERROR", "Auth error from APNS or Web Push Service", detail)
    return firebase_error(400, "INVALID_ARGUMENT", "Request contains an invalid argument.", detail)


def google_error(status: int, message: str, *details: dict[str, Any]) -> Reply:
    """Returns an error in the format of all of Google's APIs."""
    names = {400: "INVALID_ARGUMENT", 401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 404: "NOT_FOUND"}
    error: dict[str, Any] = {"code": status, "message": message, "status": names[status]}
    return Reply(status, {"error": error | {"details": details} if details else error})


API_DISABLED = google_error(
    403,
    "Firebase Cloud Messaging API has not been used in project 1234 before or it is disabled.",
    {"@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": "SERVICE_DISABLED", "domain": "googleapis.com"},
)


class Received(Struct, frozen=True):
    """A delivered notification, with its whole payload in ``content``. Devices collapse notifications that have the
    same ``id``."""

    address: str
    id: str
    title: str
    content: dict[str, Any]


Fault = Callable[[Request], Reply | None]
"""A function that returns the faulty reply to a request, or None to have it handled normally."""


class PushServices:
    """A context manager that runs the services. It writes their certificate and keys to ``folder``. Each response is
    held back for ``latency`` seconds."""

    def __init__(self, folder: Path, fault: Fault = lambda request: None) -> None:
        self.fault = fault
        self.latency = 0.0
        self.received: list[Received] = []
        self.connections: Counter[str] = Counter()
        self.logins = 0
        self.apple_tokens: set[str] = set()
        self._browsers: dict[str, tuple[ec.EllipticCurvePrivateKey, bytes]] = {}
        self._folder = folder
        self._apple = ec.generate_private_key(ec.SECP256R1())
        self._google = rsa.generate_private_key(65537, 2048)
        self._access_tokens: set[str] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.environment: dict[str, str] = {}
        self.settings: dict[str, str] = {}

    def __enter__(self) -> PushServices:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(str(self._folder / "authority.pem"))
        certificate = authority.issue_cert(APNS, APNS_SANDBOX, FCM, GOOGLE_LOGIN, MOZILLA)
        self._tls = _server_context(certificate)
        self._thread.start()
        server = asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(STARTUP_TIMEOUT)
        port = server.sockets[0].getsockname()[1]
        self.environment = {
            "https_proxy": f"http://127.0.0.1:{port}",
            "HTTPS_PROXY": f"http://127.0.0.1:{port}",
            "SSL_CERT_FILE": str(self._folder / "authority.pem"),
        }
        self.settings = {
            "PUSH_APNS_KEY": self._write("AuthKey.p8", _pem(self._apple)),
            "PUSH_APNS_KEY_ID": "ABC123DEFG",
            "PUSH_APNS_TEAM_ID": "DEF123GHIJ",
            "PUSH_APNS_TOPIC": "com.example.app",
            "PUSH_FCM_ACCOUNT": self._write("account.json", json.dumps(self._account()).encode()),
        }
        return self

    def __exit__(self, *error: object) -> None:
        self.disconnect()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(STARTUP_TIMEOUT)

    def disconnect(self) -> None:
        """Ends all connections. New ones are still accepted."""
        asyncio.run_coroutine_threadsafe(self._disconnect(), self._loop).result(STARTUP_TIMEOUT)

    def subscription(self, name: str) -> dict[str, Any]:
        """Registers a new browser, and returns the subscription that it would send to the application."""
        key, auth = ec.generate_private_key(ec.SECP256R1()), hmac.digest(b"auth", name.encode(), "sha256")[:16]
        endpoint = f"https://{MOZILLA}/wpush/v2/{name}"
        self._browsers[endpoint] = key, auth
        return {"endpoint": endpoint, "keys": {"p256dh": _encode(_point(key)), "auth": _encode(auth)}}

    def _write(self, name: str, content: bytes) -> str:
        (self._folder / name).write_bytes(content)
        return str(self._folder / name)

    def _account(self) -> dict[str, str]:
        return {
            "project_id": "example",
            "client_email": "push@example.iam.gserviceaccount.com",
            "private_key": _pem(self._google).decode(),
            "token_uri": f"https://{GOOGLE_LOGIN}/token",
        }

    # The connections

    async def _listen(self) -> asyncio.Server:
        return await asyncio.start_server(self._handle_connection, "127.0.0.1", 0)

    async def _disconnect(self) -> None:
        """Ends all connections. Otherwise Python would end them later, in the middle of another test."""
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accepts a CONNECT request as a proxy, and then acts as the requested service."""
        try:
            connect_request = await reader.readuntil(b"\r\n\r\n")
            host = connect_request.split()[1].decode().partition(":")[0]
            writer.write(b"HTTP/1.1 200 Connection established\r\n\r\n")
            await writer.drain()
            await writer.start_tls(self._tls)
            self.connections[host] += 1
            await self._serve(host, reader, writer)
        except OSError, asyncio.IncompleteReadError, h2.exceptions.ProtocolError:
            pass  # the client has gone, or was killed
        finally:
            writer.close()

    async def _serve(self, host: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False, header_encoding="utf-8"))
        connection.initiate_connection()
        writer.write(connection.data_to_send())
        requests: dict[int, tuple[dict[str, str], bytearray]] = {}
        while data := await reader.read(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    requests[event.stream_id] = {str(key): str(value) for key, value in event.headers}, bytearray()
                elif isinstance(event, h2.events.DataReceived):
                    requests[event.stream_id][1].extend(event.data)
                    connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, h2.events.StreamEnded):
                    headers, body = requests.pop(event.stream_id)
                    reply = self._reply(Request(host, headers[":path"], headers, bytes(body)))
                    if reply.cut:
                        return
                    if reply.silent:
                        continue
                    self._loop.call_later(self.latency, _respond, connection, writer, event.stream_id, reply)
            writer.write(connection.data_to_send())
            await writer.drain()

    # The services

    def _reply(self, request: Request) -> Reply:
        faulty_reply = self.fault(request)
        if faulty_reply is not None and not faulty_reply.cut:
            return faulty_reply
        if request.host in (APNS, APNS_SANDBOX):
            reply = self._apple_reply(request)
        elif request.host == GOOGLE_LOGIN:
            reply = self._login_reply(request)
        elif request.path.startswith("/v1/"):
            reply = self._firebase_reply(request)
        else:
            reply = self._browser_reply(request)
        return faulty_reply or reply

    def _apple_reply(self, request: Request) -> Reply:
        headers = request.headers
        token = headers["authorization"].removeprefix("bearer ")
        self.apple_tokens.add(token)
        header, claims = _verify_token(token, self._apple.public_key())
        if (header["kid"], claims["iss"]) != ("ABC123DEFG", "DEF123GHIJ"):
            return Reply(403, {"reason": "InvalidProviderToken"})
        if not time.time() - 3600 < claims["iat"] <= time.time() + 1:
            return Reply(403, {"reason": "ExpiredProviderToken"})
        if headers["apns-topic"] != "com.example.app":
            return Reply(400, {"reason": "DeviceTokenNotForTopic"})
        if len(request.body) > APNS_LIMIT:
            return Reply(413, {"reason": "PayloadTooLarge"})
        content = json.loads(request.body)
        is_alert = "alert" in content["aps"]
        assert headers["apns-push-type"] == ("alert" if is_alert else "background")
        assert headers["apns-priority"] == ("10" if is_alert else "5")
        assert is_alert or headers["apns-expiration"] == "0", "it would replace what waits for a phone"
        title = content["aps"]["alert"]["title"] if is_alert else ""
        self.received.append(Received(request.address, headers.get("apns-collapse-id", ""), title, content))
        return Reply()

    def _login_reply(self, request: Request) -> Reply:
        form = parse_qs(request.body.decode())
        assert form["grant_type"] == ["urn:ietf:params:oauth:grant-type:jwt-bearer"]
        _, claims = _verify_token(form["assertion"][0], self._google.public_key())
        assert claims["aud"] == f"https://{GOOGLE_LOGIN}/token"
        assert claims["scope"] == "https://www.googleapis.com/auth/firebase.messaging"
        self.logins += 1
        token = f"access-{self.logins}"
        self._access_tokens.add(token)
        return Reply(json={"access_token": token, "expires_in": 3599, "token_type": "Bearer"})

    def _firebase_reply(self, request: Request) -> Reply:
        if request.headers["authorization"].removeprefix("Bearer ") not in self._access_tokens:
            return google_error(401, "Request had invalid authentication credentials.")
        assert request.path == "/v1/projects/example/messages:send"
        message = json.loads(request.body)["message"]
        notification = message.get("notification", {"title": ""})
        if len(json.dumps([notification, message.get("data")], ensure_ascii=False).encode()) > FCM_LIMIT:
            return firebase_error(400, "INVALID_ARGUMENT", "Message is too big")
        identity = message["android"].get("notification", {}).get("tag", "")
        self.received.append(Received(request.address, identity, notification["title"], message))
        return Reply(json={"name": "projects/example/messages/1"})

    def _browser_reply(self, request: Request) -> Reply:
        headers = request.headers
        if request.address not in self._browsers:
            return Reply(404)
        token, _, key = headers["authorization"].removeprefix("vapid t=").partition(", k=")
        vapid_key = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), _decode(key))
        _, claims = _verify_token(token, vapid_key)
        assert claims["aud"] == f"https://{request.host}"
        assert time.time() < claims["exp"] <= time.time() + 86400
        assert claims["sub"].startswith(("mailto:", "https:"))
        assert headers["content-encoding"] == "aes128gcm"
        assert int(headers["ttl"]) >= 0
        assert len(headers["topic"]) <= 32
        if len(request.body) > BROWSER_LIMIT:
            return Reply(413)
        content = json.loads(decrypted(request.body, *self._browsers[request.address]))
        self.received.append(Received(request.address, headers["topic"], content["title"], content))
        return Reply(201)


def _respond(connection: h2.connection.H2Connection, writer: asyncio.StreamWriter, stream: int, reply: Reply) -> None:
    if writer.is_closing():
        return
    content = b"" if reply.json is None else json.dumps(reply.json, indent=2).encode()  # Google indents its JSON.
    with suppress(h2.exceptions.ProtocolError):  # The client has given up the request.
        connection.send_headers(stream, [(":status", str(reply.status)), *reply.headers.items()])
        connection.send_data(stream, content, end_stream=True)
    writer.write(connection.data_to_send())


def decrypted(body: bytes, key: ec.EllipticCurvePrivateKey, auth: bytes) -> bytes:
    """Decrypts the body of a push as a browser does (RFC 8188, RFC 8291)."""
    salt, size, sender = body[:16], body[20], body[21 : 21 + body[20]]
    shared_secret = key.exchange(ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), sender))
    secret = _expand(hmac.digest(auth, shared_secret, "sha256"), b"WebPush: info\0" + _point(key) + sender)
    pseudorandom_key = hmac.digest(salt, secret, "sha256")
    content_key, nonce = (
        _expand(pseudorandom_key, b"Content-Encoding: " + name + b"\0") for name in (b"aes128gcm", b"nonce")
    )
    plaintext = AESGCM(content_key[:16]).decrypt(nonce[:12], body[21 + size :], None)
    return plaintext.rstrip(b"\0").removesuffix(b"\x02")


def _expand(key: bytes, info: bytes) -> bytes:
    return hmac.digest(key, info + b"\x01", "sha256")


def _verify_token(token: str, key: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Verifies a JWT, and returns its header and claims. Raises InvalidSignature."""
    text, _, signature = token.rpartition(".")
    header, claims = (json.loads(_decode(part)) for part in text.split("."))
    raw_signature = _decode(signature)
    if header["alg"] == "ES256":
        numbers = int.from_bytes(raw_signature[:32]), int.from_bytes(raw_signature[32:])
        key.verify(encode_dss_signature(*numbers), text.encode(), ec.ECDSA(SHA256()))
    else:
        assert header["alg"] == "RS256"
        key.verify(raw_signature, text.encode(), padding.PKCS1v15(), SHA256())
    return header, claims


def _server_context(certificate: trustme.LeafCert) -> Any:
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    certificate.configure_cert(context)
    context.set_alpn_protocols(["h2"])
    return context


def _pem(key: Any) -> bytes:
    encoding, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return bytes(key.private_bytes(encoding, form, serialization.NoEncryption()))


def _point(key: ec.EllipticCurvePrivateKey) -> bytes:
    form = serialization.PublicFormat.UncompressedPoint
    return key.public_key().public_bytes(serialization.Encoding.X962, form)


def _encode(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def _decode(text: str) -> bytes:
    return urlsafe_b64decode(text + "=" * (-len(text) % 4))
