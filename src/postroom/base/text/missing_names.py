"""The error for a name that the package ``postroom`` lacks, with a hint if another task queue has it."""

from types import FrameType
lazy from dis import opname

lazy from .guesses import NAMES


def missing_name(module: str, name: str, caller: FrameType | None) -> AttributeError | ImportError:
    """Returns the error that a module's ``__getattr__`` raises. ``caller`` is the frame that asked for the name."""
    message = f"module {module!r} has no attribute {name!r}"
    # ``from postroom import cli`` asks for a submodule before it imports it, which is no mistake.
    if caller is None or name.startswith("_") or caller.f_globals.get("__name__", "").startswith("importlib."):
        return AttributeError(message)
    if name not in NAMES:
        return AttributeError(message)
    hint = f"{message}: write {NAMES[name]}"
    # An import statement discards the text of an AttributeError, and ``hasattr`` accepts no other error.
    is_import = opname[caller.f_code.co_code[caller.f_lasti]] == "IMPORT_FROM"
    return ImportError(hint) if is_import else AttributeError(hint)
