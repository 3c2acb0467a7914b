"""Finds the identifiers in an error's message, so that errors which differ only in them can form one group."""

import re
from functools import cache
from typing import Final
lazy from http import HTTPStatus

# The label of a status or error code, such as "exit_code". The lookbehinds exclude codes that are data: "zip code".
_LABEL: Final = r"""
    (?:[a-z]+[_.]){0,3}(?<![a-z])(?<!zip[ _])(?<!postal[ _])(?<!coupon[ _])(?<!promo[ _])(?<!voucher[ _])
    (?<!tracking[ _])(?<!discount[ _])(?<!product[ _])(?<!invite[ _])(?<!verification[ _])(?<!invalid[ ])
    (?:status|(?:status|error|exit|return|pg)?code|errno|winerror|sqlstate|signal)"""

# A word, number, address or path, without the full stop that may follow it.
_WORD: Final = r"(?:[a-z]:(?=\\))?[@\#~.]{0,2}[\w/\\](?:[\w.+@/\\-]|(?<=\d)[,:](?=\d))*(?<!\.)"

# A name after a word such as "user", with any surnames. The lookahead excludes words that continue the sentence.
_NAME: Final = rf"""
    (?!(?:an?|the|no|not|is|was|has|had|does|did|can|cannot|could|may|must|with|and|or|in|of|for|to|on|at|by|from|id
         |already|unknown|invalid|\w{{4,}}(?:ed|ing|tion))(?![\w.@-]*\w))
    {_WORD}(?-i:[ ][A-Z][^\W\d_A-Z]+\b)*"""

_ENTITY: Final = r"""
    (?:account|article|bucket|channel|coupon|invoice|order|organi[sz]ation|page|post|product|project|repository|room
      |sku|team|workspace)"""

# One part of a message. The groups "code", "site", "host" and "label" are kept, and so is a "word" unless it matches
# _IDENTIFIER. Whatever else the pattern matches is replaced.
_PART: Final = rf"""(?ix)
    (?P<code>
        # A code with a label: "status 503", "[Errno 28]", "'code': 'card_declined'".
        ['"]?{_LABEL}['"]?(?:\ is|\ was|\ of)?[\ :=(]+
        (?:['"]?-?[a-z]{{0,3}}\d\w{{0,4}}\b(?!-)['"]?|['"][a-z_.-]{{1,60}}['"])
      | \b(?:http(?:/[\d.]+)?|smtp)(?:\ error)?[\ :]+\d{{3}}\b
      | \berror\ \#?\d{{1,5}}\b(?!-)
        # An HTTP status without a label: "402 Payment Required", "the bank answered 503".
      | ['"]?\b(?:<PHRASE>|[45]\d\d\ (?:client|server)\ error)\b['"]?
      | \b(?:answered|responded|replied|returned|got|received|failed|response)(?:\ with)?(?:\ an?)?[\ :\[]+
        (?:<STATUS>)\b(?![.,]\d|-|\ (?!from|for|to|on|at|after|while|when|error|response)[a-z])
      | \b(?-i:ORA-\d{{5}}|E\d{{3,5}})\b(?!-)
        # The name of something in the code or the schema.
      | \b(?:attribute|argument|column|constraint|property|relation|table|module\ named)\ ['"][a-z_][\w.]*['"]
    )
    | (?P<site>\bhttps?://)(?:[^\s/'"]*@)?(?P<host>[^\s/'"?]+)[^\s'"]*
    | (?<!\w)b?'[^']*' | b?"[^"]*" | [“„«][^”“»]*[”“»]
      # PostgreSQL's "Key (name)=(ada)", a list of ids of any length, and an IPv6 or MAC address.
    | (?<=\)=)\([^()]*\) | (?<=[\[{{])\d+(?:,\ ?\d+)+(?=[\]}}])
    | (?<![\w:])(?=[a-f:]*\d)[a-f\d]{{0,4}}(?::[a-f\d]{{0,4}}){{2,7}}(?<!:)(?![\w.-])
      # An ordinary word is an identifier only where the sentence says so: "user ada", "team blue not found".
    | (?P<label>
        \b(?:user(?:name)?|customer|member|tenant|owner|author|slug|named|called|(?:[a-z]+_)?id)(?:\ |=|:\ )
      | \b(?:unknown|no\ such)\ {_ENTITY}:?[ ]
      | \b{_ENTITY}\ (?=\d|(?-i:[A-Z][A-Z\d]{{3}})|\S+\ (?:(?:was\ )?not\ found|does\ not\ exist|already\ exists))
      ){_NAME}
    | (?P<word>{_WORD})
"""

# What shows that a single word is an identifier.
_IDENTIFIER: Final = r"""(?x)
    [\d@\#\\] | /.*[/.]                                                         # 17, AB12x, an address, a path
    | \.(?:csv|docx?|gif|gz|html|jpe?g|json|pdf|png|svg|txt|webp|xlsx?|xml|zip)$
    | ^[a-z_]+_[A-Za-z]*[A-Z]                                                   # cus_NffrFeUf
    | (?!A[st]|By|Db|I[dnos]|No|O[fnr]|To|Up)[A-Z][a-z][A-Z]                    # random letters, but not getById
    # A slug, but not a compound such as read-only, or a code such as auth/wrong-password.
    | ^(?!(?i:non?|not|re|e|x|content|invalid|missing|too)-)\w+(?:-+\w+)+$
      (?<!-only)(?<!-found)(?<!-denied)(?<!-failed)(?<!-in)(?<!-out)(?<!-up)(?<!-service)(?<!-server)(?<!-api)
"""


def without_identifiers(message: str, placeholder: str) -> str:
    """Returns the message with the placeholder for each number, id, slug, user name, address, path and quoted text.
    Recognized status and error codes stay. The caller limits the message's length."""

    def replace(match: re.Match[str]) -> str:
        if match["code"]:
            return match[0]
        if match["word"] and not _compile(_IDENTIFIER).search(match["word"]):
            return match[0]
        if match["site"]:
            return f"{match['site']}{match['host']}/{placeholder}"
        label = match["label"] or ""
        return label + placeholder

    return _compile(_PART).sub(replace, message)


def codes_in(message: str) -> list[str]:
    """Returns the status codes, error codes and names of columns or attributes in the message, with their labels."""
    return [part["code"] for part in _compile(_PART).finditer(message) if part["code"]]


@cache
def _compile(pattern: str) -> re.Pattern[str]:
    """Compiles a pattern at its first use, with HTTP's codes for ``<STATUS>``, and with their phrases too for
    ``<PHRASE>``. Every process imports this module, and few of them need it."""
    statuses = [status for status in HTTPStatus if status >= HTTPStatus.MULTIPLE_CHOICES]
    codes = "|".join(str(status.value) for status in statuses)
    phrases = "|".join(f"{status.value}:?[ ]{re.escape(status.phrase)}" for status in statuses)
    return re.compile(pattern.replace("<STATUS>", codes).replace("<PHRASE>", phrases))
