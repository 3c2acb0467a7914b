"""Syntax highlighting for code blocks, with the six CSS classes that markdown.css defines."""

from collections.abc import Iterator
from functools import cache
from itertools import groupby
from time import thread_time

from markdown_it.common.utils import escapeHtml
from pygments.lexers import get_lexer_by_name
from pygments.token import Comment, Generic, Keyword, Name, Number, String, _TokenType

LANGUAGES = frozenset({
    "bash", "c", "c++", "cpp", "css", "diff", "go", "html", "http", "ini", "java", "javascript", "js", "json",
    "kotlin", "php", "py", "python", "rb", "ruby", "rust", "sh", "sql", "toml", "ts", "typescript", "xml", "yaml",
    "yml",
})  # fmt: skip
"""The languages that are highlighted. Pygments knows hundreds more, but only these have been tested with input that
is designed to be slow."""

SECONDS_PER_CHARACTER = 30e-6
"""The CPU time that highlighting may take. Pygments needs a tenth of it for ordinary code, but 7 s for 10,000 empty
lines of C."""

_CLASSES = (
    (Comment, "comment"),
    (Keyword, "keyword"),
    (Name.Tag, "keyword"),
    (String, "string"),
    (Number, "number"),
    (Name.Function, "name"),
    (Name.Class, "name"),
    (Name.Attribute, "name"),
    (Generic.Inserted, "string"),
    (Generic.Deleted, "deleted"),
)


def highlight(code: str, language: str, _: str) -> str:
    """Returns the code as highlighted HTML, or "" if the language is not supported. If highlighting takes too long,
    the rest of the code stays plain."""
    if language.lower() not in LANGUAGES:
        return ""
    html = []
    for name, run in groupby(_tokenize(code, language), key=lambda part: part[0]):
        text = escapeHtml("".join(text for _, text in run))
        html.append(f'<span class="{name}">{text}</span>' if name else text)
    return "".join(html)


def _tokenize(code: str, language: str) -> Iterator[tuple[str, str]]:
    """Yields the code as (CSS class, text) pairs. When the time limit is reached, yields the rest without a class."""
    lexer = get_lexer_by_name(language)
    end = thread_time() + 0.01 + len(code) * SECONDS_PER_CHARACTER
    for start, kind, text in lexer.get_tokens_unprocessed(code):
        yield _css_class(kind), text
        if thread_time() > end:
            yield "", code[start + len(text) :]
            return


@cache
def _css_class(kind: _TokenType) -> str:
    return next((name for group, name in _CLASSES if kind in group), "")
