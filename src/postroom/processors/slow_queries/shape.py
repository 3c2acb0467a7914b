"""Normalizes SQL to its shape, which is equal for queries that differ only in their values."""

import re
from functools import cache, lru_cache
from itertools import pairwise

from django.apps import apps


def _token_pattern(comment: str, name: str, string: str) -> re.Pattern[str]:
    """Compiles a pattern that matches the comments, values and names of an SQL dialect. A token that is unterminated,
    because the query was truncated, extends to the end."""
    return re.compile(
        rf"""
          (?P<comment> /\*.*?(?:\*/|$) | --[^\n]* {comment} )
        | (?P<value>
              [eE]'(?:[^'\\]|''|\\.)*(?:'|\\?$)   # backslashes escape, also in PostgreSQL
            | (?:[bBnNxX]|[uU]&)?(?:{string})
            | \$(?P<tag>(?:[^\W\d]\w*)?)\$.*?(?:\$(?P=tag)\$|$)
            | %s | %\(\w+\)s | \$\d+
            | (?:\d|\.\d)[\w.]*(?:(?<=[eE])[-+]\d+)?
          )
        | (?P<name> {name} | [^\W\d][\w$]* )
        """,
        re.VERBOSE | re.DOTALL,
    )


_STANDARD = _token_pattern(comment="", name=r'"(?:[^"]|"")*(?:"|$) | `[^`]*(?:`|$)', string=r"'(?:[^']|'')*(?:'|$)")
_MYSQL = _token_pattern(
    comment=r"| \#[^\n]*",
    name=r"`[^`]*(?:`|$)",
    string=r"""'(?:[^'\\]|''|\\.)*(?:'|\\?$) | "(?:[^"\\]|""|\\.)*(?:"|\\?$)""",
)
_DOUBLE_QUOTED = re.compile(
    r"""(?P<before>\.|\b(?:(?<!DISTINCT\ )FROM|JOIN|INTO|UPDATE|AS|TABLE|INDEX|SAVEPOINT)\ )?
        (?P<text>"(?>[^"]|"")*+(?:"|$))(?=(?P<after>\.)|)""",
    re.IGNORECASE | re.VERBOSE,
)
"""Matches text in double quotes. With ``before`` or ``after``, it stands where only a name can."""
_OPERATOR = re.compile(r" ?(->>?|#>>?|@>|<@|<->|[<>=!]=|<>|[<>=]|\|\||,) ?")
_TYPE = (
    r'(?:double precision|(?:character|bit) varying|(?:timestamp|time)\b(?:\(\?\))? with(?:out)? time zone|[\w."]+)'
)
_CAST = re.compile(rf"(?<=\?)(?:::{_TYPE}(?:\(\?(?:, \?)*\))?(?:\[\])*)+", re.IGNORECASE)
_SIGN = re.compile(
    r"[-+] ?(?=\?)(?:(?<=[(\[].)|(?<=[(\[]. )|(?<=[(=<>,\[] .)|(?<=[(=<>,\[] . )"
    r"|(?<=\bAND .)|(?<=\b(?:THEN|ELSE) .)|(?<=\bLIMIT .)|(?<=\b(?:SELECT|OFFSET) .)|(?<=\bBETWEEN .))"
)
"""Matches the unary sign of a value, but not a plus or minus between two operands."""

_CONSTANT = re.compile(r" = (?:NULL|DEFAULT|TRUE|FALSE)\b", re.IGNORECASE)
_VALUE = r"(?:\?|NULL|DEFAULT|TRUE|FALSE|\(…\))"
_ITEM = rf"(?:{_VALUE}|[\w.]+\(…?\))"
# A list in a truncated query may lack its closing parenthesis.
_LIST = re.compile(rf"(?:\({_VALUE}|\({_ITEM}(?:, {_ITEM})+)(?:\)|(?:, ?)?$)", re.IGNORECASE)
_ROWS = re.compile(r"\(…\)(?:, \(…\))+")
_ARRAY = re.compile(rf"ARRAY\[{_ITEM}(?:, {_ITEM})*\]", re.IGNORECASE)
_ALTERNATIVES = re.compile(
    r"""(?:^|(?<=[( ]))([^ ?].{0,200}?)(?P<or> OR | UNION ALL )\1(?:(?P=or)\1)*(?![\w."`])""", re.IGNORECASE
)
_GENERATED_NAMES = re.compile(r"""(SAVEPOINT) .*|["`]?_django_curs_\w+["`]?""")


@lru_cache(1000)
def shape_of(sql: str, vendor: str) -> str:
    """Returns the query without comments, with ``?`` for each value and ``(…)`` for each list of values. Clauses that
    repeat for each of many values are collapsed. ``vendor`` is that of Django's connection."""
    pattern = _MYSQL if vendor == "mysql" else _STANDARD
    sql = pattern.sub(lambda match: {"comment": " ", "value": "?"}.get(match.lastgroup or "", match[0]), sql)
    sql = " ".join(sql.split())
    if vendor == "sqlite":
        sql = _without_double_quoted_values(sql)
    sql = _OPERATOR.sub(r" \1 ", sql).replace(" , ", ", ")
    sql = _CONSTANT.sub(" = ?", _SIGN.sub("", _CAST.sub("", sql.rstrip("; "))))
    for _ in range(2):  # a list may contain lists
        sql = _ROWS.sub("(…)", _LIST.sub("(…)", sql))
    sql = _collapse_repeats(_ARRAY.sub("ARRAY[…]", sql), " WHEN ", (" ELSE", " END"))
    sql = _collapse_repeats(sql, " AND ", (")",))
    if " OR " in sql or " UNION ALL " in sql:
        sql = _ALTERNATIVES.sub(r"\1\2…", sql)
    return _GENERATED_NAMES.sub(lambda name: f"{name[1] or '_django_curs'} …", sql)


def _without_double_quoted_values(sql: str) -> str:
    """Returns the query with ``?`` for each text in double quotes that is not known to be a name. SQLite reads such
    a text as a string unless a column has that name."""
    names = {match["text"] for match in _DOUBLE_QUOTED.finditer(sql) if match["before"] or match["after"]}
    names |= _quoted_columns()
    return _DOUBLE_QUOTED.sub(lambda match: match[0] if match["text"] in names else "?", sql)


@cache
def _quoted_columns() -> set[str]:
    models = apps.get_models(include_auto_created=True)
    return {f'"{field.column}"' for model in models for field in model._meta.fields}


def _collapse_repeats(sql: str, word: str, ends: tuple[str, ...]) -> str:
    """Collapses consecutive identical clauses that ``word`` separates. ``ends`` lists what may follow the last one.

    ``bulk_update`` has a WHEN for each row, and a search in the admin site has a condition for each word."""
    parts = sql.split(word)
    kept = [
        part
        for part, following in pairwise(parts)
        if following != part and not following.startswith(tuple(f"{part}{end}" for end in ends))
    ]
    return word.join([*kept, parts[-1]])
