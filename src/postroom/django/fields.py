from typing import Any

from django.db import models


class ExactText(models.CharField):
    """A CharField that is compared exactly. By default MariaDB and MySQL ignore case and accents."""

    def db_type(self, connection: Any) -> str:
        kind = str(super().db_type(connection))
        return f"{kind} CHARACTER SET utf8mb4 COLLATE utf8mb4_bin" if connection.vendor == "mysql" else kind
