"""The application's database, through the framework that the round has drawn. Importing it sets the framework up."""

from .queues import PLAN

if PLAN.framework == "django":
    from . import on_django as database
elif PLAN.framework == "simulated":
    from . import on_simulation as database
else:
    from . import on_sqlalchemy as database

__all__ = ["database"]
