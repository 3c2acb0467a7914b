"""A Flask application whose flows are stored in its own database, and whose login opens a transaction there."""

import os

import flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text

from postroom import Run, flow
from postroom.flask import init_app
from postroom.mount import mount_dashboard
from postroom.sqlalchemy import create_tables

app = flask.Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{os.environ['STAGE_FOLDER']}/shop.db"
db = SQLAlchemy(app)
init_app(app)
with app.app_context(), db.engine.begin() as connection:
    create_tables(connection)


@flow("sales")
def sell(run: Run, order: dict[str, int]) -> None:
    print("paid with", run.wait_for("paid"), flush=True)


def current_user() -> object:
    if flask.request.cookies.get("who") != "root":
        return flask.redirect("/login")
    return {"name": db.session.scalar(text("SELECT 'root'")), "is_superuser": True}


mount_dashboard(app, "/queues", user=current_user)
