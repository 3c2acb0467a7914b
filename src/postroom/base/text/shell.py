"""Builds the commands that messages suggest, so that they are safe to paste into a shell."""

import re
from typing import Final
lazy import shlex
lazy from string.templatelib import Template

_SHELL_SYNTAX: Final = r"[^\w ',.:@#$%+=/-]"
"""Matches each character that might help to run another command."""


def shell_command(template: Template) -> str:
    """Returns a command such as ``t"postroom dead show {queue} {job_id}"`` as one printable line, in which a POSIX
    shell reads each value as one word, or a list as several.

    A value that begins with a hyphen is joined to the option before it with ``=``. If it follows no option, it moves
    to the end, behind ``--``, and so do the later arguments. So put an option without a value last."""
    values = [value if isinstance(value, list) else [value] for value in template.values]
    texts = [[str(item) for item in value] for value in values]
    has_shell_syntax = any(re.search(_SHELL_SYNTAX, text) for group in texts for text in group)
    command = template.strings[0]
    moved: list[str] = []
    for group, before, after in zip(texts, template.strings, template.strings[1:], strict=False):
        words = " ".join(_quote(text, hides_apostrophes=has_shell_syntax) for text in group)
        begins_word = before.endswith(" ")
        follows_option = before.rstrip().rpartition(" ")[2].startswith("-")
        looks_like_option = any(text.startswith("-") for text in group)
        if begins_word and follows_option and looks_like_option:
            command = f"{command.rstrip()}={words}"
        elif begins_word and not follows_option and (looks_like_option or moved):
            command = command.rstrip()
            moved.append(words)
        else:
            command += words
        command += after
    return " ".join([command, "--", *moved]) if moved else command


def _quote(text: str, *, hides_apostrophes: bool) -> str:
    """Quotes a word so that it stays harmless when the message is escaped. A log in JSON, for example, breaks both
    usual spellings of an apostrophe, and whoever copies from there would paste the rest of the word unquoted."""
    if text.isprintable() and "'" not in text:
        quoted = shlex.quote(text)
    else:
        quoted = "'" + "".join(_spell(char, hides_apostrophes=hides_apostrophes) for char in text) + "'"
    # In a Django project, "postroom VERB" in a message becomes "manage.py postroom VERB". A value must not change.
    return quoted.replace("postroom ", "postroom'' ")


def _spell(char: str, *, hides_apostrophes: bool) -> str:
    """Returns what stands for a character between single quotes."""
    if char == "\n":  # A command substitution would drop it.
        return r"'$'\n''"
    if char == "'" and not hides_apostrophes:
        return "'\"'\"'"
    if char == "'" or not char.isprintable():
        escapes = "".join(f"\\{byte:03o}" for byte in char.encode(errors="surrogatepass"))
        return f"'\"$(printf '{escapes}')\"'"
    return char
