"""The same site in FastAPI and in Flask, for real web servers. Its login is the cookie ``who``, or a bearer token."""

from dataclasses import dataclass
from typing import Annotated, Any

from postroom import Queue, queue_json_publish
from postroom.live.page import position
from postroom.mount import mount_dashboard, mount_live

SECRET = "a secret of at least 32 characters"
NOTES = Queue("mounted_notes", dict[str, str])
PRESENCE = Queue("presence", dict[str, Any])


@dataclass
class User:
    id: int
    email: str
    is_staff: bool = False
    is_superuser: bool = False


USERS = {
    "root": User(1, "root@example.com", is_superuser=True),
    "staff": User(2, "staff@example.com", is_staff=True),
    "customer": User(3, "customer@example.com"),
}


def page() -> str:
    return f"""<!doctype html><title>A page</title>
    <script type="module" src="/live/live.js" data-postroom-live="{position()}"></script>
    <script>
      window.seen = {{ event: [], state: [], publish: [] }};
      for (const name in seen) document.addEventListener(`live:${{name}}`, ({{ detail }}) => seen[name].push(detail));
    </script>"""


def mount_postroom(app: Any, user: Any) -> Any:
    """Mounts the dashboard and the live server, and returns the application to serve."""
    mount_dashboard(app, "/queues", user=user)
    audiences = lambda user, scope: [scope.get("room", "all"), f"user:{user.id}"]  # noqa: E731
    return mount_live(app, "/live", user=user, audiences=audiences, queues=lambda _: NOTES, secret=SECRET)


def with_fastapi() -> Any:
    from fastapi import Cookie, Depends, FastAPI, Header, HTTPException
    from fastapi.responses import HTMLResponse

    async def name(who: Annotated[str, Cookie()] = "", authorization: Annotated[str, Header()] = "") -> str:
        return who or authorization.removeprefix("Bearer ")

    def current_user(who: Annotated[str, Depends(name)]) -> User:
        if who not in USERS:
            raise HTTPException(302, headers={"Location": "/login"})
        return USERS[who]

    app = FastAPI(generate_unique_id_function=lambda route: f"{route.tags[0]}-{route.name}")
    app.get("/", response_class=HTMLResponse, tags=["pages"])(page)
    return mount_postroom(app, current_user)


def with_flask() -> Any:
    import flask

    app = flask.Flask(__name__)
    app.get("/")(page)

    @app.before_request
    def log_in() -> None:
        flask.request.form.get("as the application's hooks may")
        bearer = flask.request.headers.get("Authorization", "").removeprefix("Bearer ")
        flask.g.user = USERS.get(flask.request.cookies.get("who") or bearer)

    return mount_postroom(app, lambda: flask.g.user or flask.redirect("/login"))


def with_flask_that_publishes() -> Any:
    app = with_flask()
    app.get("/publish", endpoint="publish")(lambda: queue_json_publish(NOTES, {}))
    return app
