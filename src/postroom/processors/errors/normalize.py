"""Names and messages without the parts that differ each time, though the error is the same."""

import re
from functools import lru_cache

from postroom.base.text.identifiers import codes_in, without_identifiers

LONGEST = 1000
"""Characters of a message that count."""

_WORDS = r"(?:[A-Z]?[a-z]{2,})+(?:[-_](?:[A-Z]?[a-z]{2,})+)*\d?"
_BUILD = re.compile(
    # Hexadecimal digits with letters among them, or a long number: app.8f3a1c2e.js, 17.20d5c.chunk.js
    r"(?<![^\W_])(?:(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{5,}|\d{6,})(?![^\W_])|"
    # Eight characters that are no words: cart-B4f_2kZ9.js, but not cart-checkout.js
    rf"(?:^|(?<=[.~-]))(?!{_WORDS}(?:\.|$))[\w-]{{8}}(?=(?:\.(?:chunk|min|bundle|module))?(?:\.\w{{2,3}})?$)|"
    r"(?<![^\W_])v?\d+(?:\.\d+)+(?![^\W_])"  # a version
)


def file_name(name: str) -> str:
    """The name of a file or folder without the hash or version that a bundler or a release writes into it."""
    return _BUILD.sub("", name)


_GENERATED = re.compile(
    r"\$\$.*|@anonymous.*|::h[0-9a-f]{16}\b|0x[0-9a-f]+|_{2,}\d+(?:_\d+)*|(?<=[$#:|])\d+(?:_\d+)?|"
    r"(?<=__TwigTemplate_)\w+|\b[A-Z][\w:]*#(?=\w)|"  # Ruby writes Cart#pay since 3.4, and pay before
    r"(?<=lambda-)\d+|(?<=func)\d+(?:\.\d+)*|(?<=DisplayClass)\d+_\d+|(?<=Proxy)\d+|(?<=Accessor)\d+|"
    r"\.(?:isra|part|constprop|llvm)\.\d+|(?<=HibernateProxy)\$\w+"
)


def code_name(name: str) -> str:
    """The name of a function or class without the numbers that compilers give to lambdas, closures and the like."""
    return _GENERATED.sub("", name)


_NUMBERS = re.compile(r"(?<!React error #)(?<![\w-])(?=[\w-]*\d)[\w-]+")
_SHORT = re.compile(r"(?<![\w$])[a-zA-Z]\w?(?![\w$])")


_MISSING = re.compile(
    r"([\w$]+) is not (?:a function|defined)|(?:reading |setting |read property |access property )['\"]([\w$]+)['\"]"
    r"|not an object \(evaluating '[^'=]*?([\w$]+)(?: ?=[^']*)?'\)|find variable: ([\w$]+)"
)
_NOT_FETCHED = re.compile(r"^(?:Load failed|NetworkError when attempting to fetch resource\.?)")
"""Chrome, Firefox and Safari have different words for the same."""


def message_of_code(message: str) -> str:
    """A message in which names are those of the code. Those of one or two letters are left out: a bundler has given
    them."""
    message = _NOT_FETCHED.sub("Failed to fetch", message[:LONGEST])
    if missing := _MISSING.search(message):
        message = f"no {missing[missing.lastindex or 0]}"
    return _NUMBERS.sub("#", _SHORT.sub("", message))


def has_words(template: str) -> bool:
    """Whether there is more than placeholders, as in ``%s: %s``."""
    return re.search(r"[^\W\d_]{2}", re.sub(r"%(?:\(\w+\))?\w|\{[^{}]*\}", "", template[:LONGEST])) is not None


def template(message: str) -> str:
    """A message without its numbers and ids."""
    return _NUMBERS.sub("#", message[:LONGEST])


_WORDS_OF_FAILURE = (
    r"(?:not?|never|without|cannot|unable|missing|empty|null|nil|none|undefined|unknown|unexpected|invalid|illegal|"
    r"malformed|corrupt|broken|wrong|unsupported|denied|forbidden|unauthori[sz]ed|refused|rejected|closed|reset|"
    r"abort|cancel|interrupt|time(?:d )?out|expire|exceed|exhaust|overflow|too|full|duplicate|exists|already|"
    r"conflict|lock|deadlock|busy|unavailable|unreachable|lost|negative|zero|out of|violat|mismatch|differ|fail)"
)
_WENT_WRONG = re.compile(rf"\b(?:(?i:{_WORDS_OF_FAILURE})|E[A-Z]{{4,}}\b|React error #\d+)")  # ECONNRESET and such

_NAMES = re.compile(
    rf"""
    # It is quoted or in brackets, follows "=" or "value:", or is an address, the rest of a link or a path.
    (?<!\w)(["'`])(?:(?!\1).){{1,200}}\1(?!\w) | [“„«][^”“»]{{1,200}}[”“»] | \[[^\[\]]{{1,200}}\] | <[^<>]{{1,200}}>
    | (?<=\w=)[^\s,;)]+ | (?<=\bvalue:[ ]).+
    | [\w.+-]{{1,64}}@[\w.-]+
    | (?:(?<=\blookup[ ])|(?<=\bopen[ ])|(?<=\bstat[ ])|(?<=\bremove[ ])|(?<=\bmkdir[ ]))[^\s:]+(?=:)
    | (?<=://)[^\s"']+ | (?<![\w/])/[\w.-]+/[^\s"']*
    # "user ada", "the order of Ada Lovelace", but not "out of memory", "for the user", or names in code
    | (?:(?<=\bof[ ])(?<!\bout[ ]of[ ])|(?<=\bby[ ])|(?<=\bfor[ ])|(?<=\bfrom[ ])|(?<=\buser[ ])|(?<=\bcustomer[ ]))
      (?!(?:an?|the|this|that|its?|your|any|no|not|is|was|has|had|does|did|can|cannot|must|with|and|or|id)\b)
      [^\W\d_][a-zà-ÿ]+(?:[ ][A-Z][a-zà-ÿ]+)*(?![\w.(])
    | (?<=:[ ])(?!(?i:{_WORDS_OF_FAILURE}))[^\W\d_][a-zà-ÿ]*$  # "not found: ada", but not "not sent: refused"
    """,
    re.VERBOSE,
)


def without_names(message: str) -> str:
    """A message without its numbers and ids, and without names where they are usual."""
    return _without_names(message[:LONGEST])


@lru_cache(1000)  # often the same error occurs thousands of times
def _without_names(message: str) -> str:
    return re.sub(r"#(?:[.,:/]#)+", "#", _NUMBERS.sub("#", _NAMES.sub("#", message)))


@lru_cache(1000)
def masked(message: str) -> tuple[str, tuple[str, ...]]:
    """Returns a message without identifiers, and its status codes and error codes, which tell errors apart."""
    return without_identifiers(message, "#"), tuple(codes_in(message))


def names_code(message: str) -> bool:
    """Returns whether the message says which name in the code is missing."""
    return _MISSING.search(message) is not None


def what_went_wrong(message: str) -> str:
    """Only the words that say so. They tell the errors of one function apart, whatever names the message contains."""
    return " ".join(_WENT_WRONG.findall(message[:LONGEST])).lower()
