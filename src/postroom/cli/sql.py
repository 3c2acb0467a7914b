"""Prints the SQL that creates or upgrades Postroom's tables, without connecting to the database.

Use it outside Django if the application's role may not create tables. Run the output with a role that may, and again
after each upgrade of Postroom. It includes the broker's schema if the broker is PostgreSQL.
"""

from typing import Any

from postroom.base.databases.dialect import SQLALCHEMY_VENDORS
from postroom.base.settings import DJANGO
from postroom.base.url import namespace_of
from postroom.core.runtime.runtime import settings
from postroom.operate.deploy.sql import schema_statements
from postroom.operate.import_application import load_application

from .app_and_broker import settings_for
from .errors import UsageError


def add_arguments(parser: Any) -> None:
    parser.add_argument(
        "--role",
        metavar="NAME",
        help="also grant this role the use of the tables. On MariaDB and MySQL, NAME or NAME@HOST",
    )
    parser.add_argument(
        "--dialect",
        metavar="NAME",
        choices=SQLALCHEMY_VENDORS,
        help="the application's database: %(choices)s. Required unless the broker is PostgreSQL",
    )


def run(args: Any) -> None:
    app = settings_for(args).app
    if app == DJANGO:
        raise UsageError(
            "in Django, migrations create the tables: run manage.py migrate with a database role that may create "
            "tables"
        )
    if app is not None:
        load_application(app)
    broker = settings().broker
    namespace = namespace_of(broker) if broker.startswith("postgres") else None
    if args.dialect is None and namespace is None:
        raise UsageError(
            "which database? The broker is not PostgreSQL: name the application with --app MODULE, or its database "
            "with --dialect"
        )
    for statement in schema_statements(SQLALCHEMY_VENDORS[args.dialect or "postgresql"], namespace, args.role):
        print(f"{statement};")
