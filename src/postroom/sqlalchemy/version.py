"""The versions of SQLAlchemy that Postroom supports. The extra ``sqlalchemy`` has the same bound."""

import re
from typing import Final

from postroom.errors import SettingsError

try:
    import sqlalchemy
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"postroom.sqlalchemy needs SQLAlchemy: pip install 'postroom[sqlalchemy]' ({error})", name=error.name
    ) from None

LOWEST: Final = (2, 1)

_INSTALLED: Final = tuple(map(int, re.findall(r"\d+", sqlalchemy.__version__)[:3]))
_TOO_OLD: Final = (
    f"postroom.sqlalchemy needs SQLAlchemy {'.'.join(map(str, LOWEST))} or newer, and {sqlalchemy.__version__} is "
    "installed: run pip install 'postroom[sqlalchemy]'"
)

# Any version 2 can import this package. The test fixture does so, also in projects that never call ``bind``.
if _INSTALLED < (2,):
    raise ImportError(_TOO_OLD)


def refuse_old_version() -> None:
    """Raises SettingsError if the installed SQLAlchemy is too old for ``bind``."""
    if _INSTALLED < LOWEST:
        raise SettingsError(_TOO_OLD)
