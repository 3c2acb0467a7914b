"""A mount's tokens work only while the application's functions still grant them."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, Any

import fastapi
import flask
import httpx
import pytest
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.testclient import TestClient

from postroom import Queue, configure
from postroom.live.grant import LEASE, MEDIA_TYPE
from postroom.live.page import token
from postroom.live.token import check
from postroom.mount import live_server, mount_live

SECRET = "a secret of at least 32 characters"
NOTES = "guarded_notes"
NOTE = {"queue": NOTES, "id": "7:a", "payload": "hello"}


@dataclass
class Account:
    """What the application's functions return."""

    user: dict[str, object] | None = field(default_factory=lambda: {"id": 7})
    audiences: list[str] = field(default_factory=lambda: ["all", "staff"])
    queues: list[str] = field(default_factory=lambda: [NOTES])

    def mount(self, app: Any, user: Any) -> Any:
        return mount_live(app, "/live", user=user, audiences=lambda _: self.audiences, queues=lambda _: self.queues)

    def user_or_redirect(self) -> object:
        if self.user is None:
            raise HTTPException(302, headers={"Location": "/login"})
        return self.user


@pytest.fixture
def account(own_registry: None, postroom: Any) -> Account:
    configure(live_secret=SECRET)
    Queue(NOTES, str)
    return Account()


@pytest.fixture(params=["flask", "wsgi", "fastapi", "starlette"])
def client(request: pytest.FixtureRequest, account: Account) -> Any:
    if request.param == "fastapi":
        return TestClient(account.mount(fastapi.FastAPI(), account.user_or_redirect))
    if request.param == "starlette":
        return TestClient(account.mount(Starlette(), lambda _: account.user_or_redirect()))
    if request.param == "flask":
        app = account.mount(flask.Flask("site"), lambda: account.user or flask.redirect("/login"))
    else:
        app = account.mount(flask.Flask("site").wsgi_app, lambda _: account.user)
    return httpx.Client(transport=httpx.WSGITransport(app), base_url="http://testserver")


@pytest.mark.parametrize(
    "change",
    [
        {"user": None},
        {"user": {"id": 8}},
        {"user": {"id": 7, "is_active": False}},
        {"audiences": ["all"]},
        {"queues": []},
    ],
    ids=["sign-out", "another user", "deactivation", "lost audience", "lost queue"],
)
def test_a_token_ends_with_the_right(client: Any, account: Account, change: dict[str, object]) -> None:
    tab = {"Postroom-Token": client.get("/live/token", headers={"Accept": MEDIA_TYPE}).json()["token"]}

    def statuses() -> list[int]:
        responses = [client.get("/live/"), client.get("/live/scoped", headers=tab)]
        return [response.status_code for response in (*responses, client.post("/live/", headers=tab, json=NOTE))]

    account.audiences.append("a further audience")
    assert statuses() == [200, 200, 202]
    vars(account).update(change)
    assert statuses() == [410, 410, 410]
    assert client.get("/live/live.js").status_code == client.get("/live/health").status_code == 200


@pytest.mark.parametrize(("has_cookies", "status"), [(True, 410), (False, 200)])
def test_a_page_on_another_host_is_checked_if_it_has_cookies(
    client: Any, account: Account, has_cookies: bool, status: int
) -> None:
    origin = "https://app.example.com"
    configure(live_secret=SECRET, live_origins=[origin])
    headers = {"Origin": origin, "Cookie": "session=7"} if has_cookies else {"Origin": origin}
    page_token = client.get("/live/token", headers={**headers, "Accept": MEDIA_TYPE}).json()["token"]
    client.cookies.clear()
    account.user = None
    assert client.get("/live/", headers={"Origin": origin, "Postroom-Token": page_token}).status_code == status


def test_the_cookie_lasts_no_longer_than_the_lease(client: Any) -> None:
    response = client.get("/live/token")
    claims = check(SECRET, response.cookies["postroom_live"])
    assert claims.expires - claims.issued == pytest.approx(LEASE)
    assert all("Max-Age=300" in cookie for cookie in response.headers.get_list("Set-Cookie"))


def test_an_anonymous_visitor_keeps_the_public_audiences_of_the_applications_own_token(
    client: Any, account: Account
) -> None:
    account.user = None
    own_token = token(None, ["all", "user:None"])
    claims = check(SECRET, own_token)
    assert (claims.user, claims.audiences) == ("", ("all",))
    assert client.get("/live/", headers={"Postroom-Token": own_token}).status_code == 200


def test_an_audience_without_an_id_is_not_granted(client: Any, account: Account) -> None:
    account.audiences, account.queues = ["all", "team:None"], []
    assert check(SECRET, client.get("/live/token").cookies["postroom_live"]).audiences == ("all",)
    assert client.get("/live/").status_code == 200


def test_a_stream_holds_no_dependency_open(account: Account, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_server, "STREAM_LIFETIME", 0.05)
    steps = []

    def database() -> Iterator[None]:
        steps.append("opened")
        yield
        steps.append("closed")

    def user(_: Annotated[None, fastapi.Depends(database)]) -> object:
        return account.user

    async def recorded(scope: Any, receive: Any, send: Any) -> None:
        async def record(message: Any) -> None:
            steps.append(message["type"])
            await send(message)

        await app(scope, receive, record)

    app = account.mount(fastapi.FastAPI(), user)
    client = TestClient(recorded)
    client.get("/live/token")
    steps.clear()
    assert client.get("/live/", headers={"Accept": "text/event-stream"}).text.startswith("retry:")
    assert steps[:3] == ["opened", "closed", "http.response.start"]


def test_an_open_page_does_not_prolong_a_session_of_flask(account: Account) -> None:
    def guest() -> str:
        if "guest" not in flask.session:
            flask.session.permanent = True
            flask.session["guest"] = "guest-1"
        return flask.session["guest"]

    def sets_session(path: str) -> bool:
        response = client.get(path)
        assert response.status_code == 200
        return any(cookie.startswith("session=") for cookie in response.headers.getlist("Set-Cookie"))

    app = flask.Flask("site")
    app.secret_key = SECRET
    app.get("/")(lambda: "")
    client = account.mount(app, guest).test_client()
    assert [sets_session(path) for path in ("/live/token", "/live/token", "/live/", "/")] == [
        True,
        False,
        False,
        True,
    ]
