"""A line of ``postroom doctor``, which Django's deployment checks print too."""

from typing import Literal, Self

from msgspec import Struct, field


class Finding(Struct, frozen=True):
    """The result of one check: ``about`` names its subject, ``what`` describes it, and ``remedy`` says what to do."""

    level: Literal["ok", "warning", "problem"]
    about: str
    what: str
    remedy: str = field(default="", name="mend")  # its key in ``postroom doctor --json``

    @classmethod
    def ok(cls, about: str, what: str) -> Self:
        """Returns the finding that something works."""
        return cls("ok", about, what)

    @classmethod
    def warning(cls, about: str, what: str, remedy: str = "") -> Self:
        """Returns the finding that something works, but may be unintended or may not work for long."""
        return cls("warning", about, what, remedy)

    @classmethod
    def problem(cls, about: str, what: str, remedy: str = "") -> Self:
        """Returns the finding that something does not work."""
        return cls("problem", about, what, remedy)
