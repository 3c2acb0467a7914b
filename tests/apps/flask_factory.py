"""A Flask application with a factory, which also names the broker."""

from flask import Flask, current_app
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text

from postroom import assign_queue, configure
from postroom.flask import init_app

from .acts import Act, folder, note

db = SQLAlchemy()


def create_app(name: str = "shop") -> Flask:
    note("created")
    app = Flask(name)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{folder()}/shop.db"
    db.init_app(app)
    init_app(app)
    configure(broker=f"sqlite:///{folder()}/postroom.db")
    return app


@assign_queue("orders", concurrency=2)
def ship(event: Act) -> None:
    note("end", n=db.session.scalar(text("SELECT :n"), event), app=current_app.name)
