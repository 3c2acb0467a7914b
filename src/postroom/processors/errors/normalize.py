"""Normalizes names and messages for grouping, by removing the parts that vary between occurrences of one error."""

import re
from functools import lru_cache

from postroom.django.toolkit import codes_in, without_identifiers

MAX_MESSAGE_LENGTH = 1000
"""The number of characters of a message that are used for grouping."""

_WORDS = r"(?:[A-Z]?[a-z]{2,})+(?:[-_](?:[A-Z]?[a-z]{2,})+)*\d?"
_BUILD_HASH = re.compile(
    # Hexadecimal digits with letters among them, or a long number: app.8f3a1c2e.js, 17.20d5c.chunk.js
    r"(?<![^\W_])(?:(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{5,}|\d{6,})(?![^\W_])|"
    # Eight characters that are not words: cart-B4f_2kZ9.js, but not cart-checkout.js
    rf"(?:^|(?<=[.~-]))(?!{_WORDS}(?:\.|$))[\w-]{{8}}(?=(?:\.(?:chunk|min|bundle|module))?(?:\.\w{{2,3}})?$)|"
    r"(?<![^\W_])v?\d+(?:\.\d+)+(?![^\W_])"  # a version
)


def file_name(name: str) -> str:
    """Returns a file or folder name without the hash or version that a bundler or a release has added."""
    return _BUILD_HASH.sub("", name)


_GENERATED = re.compile(
    r"\$\$.*|@anonymous.*|::h[0-9a-f]{16}\b|0x[0-9a-f]+|_{2,}\d+(?:_\d+)*|(?<=[$#:|])\d+(?:_\d+)?|"
    r"(?<=__TwigTemplate_)\w+|\b[A-Z][\w:]*#(?=\w)|"  # Ruby writes Cart#pay since 3.4, and pay before
    r"(?<=lambda-)\d+|(?<=func)\d+(?:\.\d+)*|(?<=DisplayClass)\d+_\d+|(?<=Proxy)\d+|(?<=Accessor)\d+|"
    r"\.(?:isra|part|constprop|llvm)\.\d+|(?<=HibernateProxy)\$\w+"
)


def symbol_name(name: str) -> str:
    """Returns a function or class name without the parts that compilers generate, such as the numbers of lambdas and
    closures."""
    return _GENERATED.sub("", name)


_NUMBERS = re.compile(r"(?<!React error #)(?<![\w-])(?=[\w-]*\d)[\w-]+")
_MINIFIED_NAME = re.compile(r"(?<![\w$])[a-zA-Z]\w?(?![\w$])")


_MISSING_NAME = re.compile(
    r"([\w$]+) is not (?:a function|defined)|(?:reading |setting |read property |access property )['\"]([\w$]+)['\"]"
    r"|not an object \(evaluating '[^'=]*?([\w$]+)(?: ?=[^']*)?'\)|find variable: ([\w$]+)"
)
_FETCH_FAILED = re.compile(r"^(?:Load failed|NetworkError when attempting to fetch resource\.?)")
"""Matches Safari's and Firefox's wording of the error that Chrome calls "Failed to fetch"."""


def runtime_message(message: str) -> str:
    """Normalizes the message of an error that the language's runtime raised, such as a TypeError.

    It unifies the browsers' wordings and masks numbers. Identifiers stay, except those of one or two characters,
    which a minifier has chosen."""
    message = _FETCH_FAILED.sub("Failed to fetch", message[:MAX_MESSAGE_LENGTH])
    if missing := _MISSING_NAME.search(message):
        message = f"no {missing[missing.lastindex or 0]}"
    return _NUMBERS.sub("#", _MINIFIED_NAME.sub("", message))


def has_words(template: str) -> bool:
    """Returns whether a format string contains words besides its placeholders. ``%s: %s`` does not."""
    return (
        re.search(r"[^\W\d_]{2}", re.sub(r"%(?:\(\w+\))?\w|\{[^{}]*\}", "", template[:MAX_MESSAGE_LENGTH]))
        is not None
    )


def mask_numbers(message: str) -> str:
    """Returns the message with ``#`` for each word that contains a digit, such as a number or an id."""
    return _NUMBERS.sub("#", message[:MAX_MESSAGE_LENGTH])


_FAILURE_WORDS = (
    r"(?:not?|never|without|cannot|unable|missing|empty|null|nil|none|undefined|unknown|unexpected|invalid|illegal|"
    r"malformed|corrupt|broken|wrong|unsupported|denied|forbidden|unauthori[sz]ed|refused|rejected|closed|reset|"
    r"abort|cancel|interrupt|time(?:d )?out|expire|exceed|exhaust|overflow|too|full|duplicate|exists|already|"
    r"conflict|lock|deadlock|busy|unavailable|unreachable|lost|negative|zero|out of|violat|mismatch|differ|fail)"
)
_FAILURE_KEYWORD = re.compile(
    rf"\b(?:(?i:{_FAILURE_WORDS})|E[A-Z]{{4,}}\b|React error #\d+)"
)  # E…: such as ECONNRESET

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
    | (?<=:[ ])(?!(?i:{_FAILURE_WORDS}))[^\W\d_][a-zà-ÿ]*$  # "not found: ada", but not "not sent: refused"
    """,
    re.VERBOSE,
)


def mask_names(message: str) -> str:
    """Returns the message with ``#`` for numbers, ids, quoted text, addresses, paths and likely names of people."""
    return _mask_names(message[:MAX_MESSAGE_LENGTH])


@lru_cache(1000)  # often the same error occurs thousands of times
def _mask_names(message: str) -> str:
    return re.sub(r"#(?:[.,:/]#)+", "#", _NUMBERS.sub("#", _NAMES.sub("#", message)))


@lru_cache(1000)
def mask_identifiers(message: str) -> tuple[str, tuple[str, ...]]:
    """Returns the message with ``#`` for each identifier, and separately its status codes and error codes, which tell
    errors apart."""
    return without_identifiers(message, "#"), tuple(codes_in(message))


def reports_missing_name(message: str) -> bool:
    """Returns whether the message reports a missing variable, function or property by name."""
    return _MISSING_NAME.search(message) is not None


def failure_keywords(message: str) -> str:
    """Returns the words of a message that describe the failure, such as "not" or "denied", in lower case. They tell
    the errors of one function apart, whatever names the message contains."""
    return " ".join(_FAILURE_KEYWORD.findall(message[:MAX_MESSAGE_LENGTH])).lower()
