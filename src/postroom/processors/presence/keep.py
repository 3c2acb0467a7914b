from typing import Any

from django.db import transaction

from postroom.processors.users import id_of

from .models import Connected, Hidden
from .status import announce, online


def forget(user: Any) -> None:
    """Deletes what is stored about the user (or the id), who is offline from now on. If a browser of the user stays
    connected, that is stored again, until it is closed."""
    name = id_of(user)
    with transaction.atomic():
        was_online = online([name])
        for model in (Connected, Hidden):
            model._default_manager.filter(user=name).delete()
        announce(set(), was_online)
