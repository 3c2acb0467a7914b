"""Recognizes what mail clients write above an earlier mail: an attribution ("On …, Ada wrote:") or a header block
("From: …", "Sent: …")."""

import re
from functools import lru_cache

from .phrases import LABEL, LABELS, NEXT_LABEL, QUOTING, WROTE, HeaderLabel, topic

MAX_LINE_LENGTH = 500  # only this many characters of a line are examined

_INVISIBLE = re.compile("[\u200b-\u200f\u202a-\u202e\u2066-\u2069]")
_NOTES_SENDER = re.compile(r"(?:[^\sa-z]\S* +){0,5}(?:<?[^\s@]+@\S+|\w+/[\w/ ]+)")


def is_header_block(lines: list[str], first: int, subject: str) -> bool:
    """Returns whether the header block of an earlier mail begins at line ``first``: "From: …", "Sent: …", "To: …",
    "Subject: …", as Outlook writes it, or in another order.

    A filled-in form has such lines too, so the labels must also pass ``_describes_mail``."""
    labels: list[tuple[HeaderLabel, list[str]]] = []
    above = ""
    for line in lines[first : first + 14]:
        for label, value in _parse_labels(line[:MAX_LINE_LENGTH]):
            if label is not HeaderLabel.OTHER and any(label is seen for seen, _ in labels):
                return not above and _describes_mail(labels, subject)  # the first may be the sender's own
            if labels and {label, labels[0][0]} == {HeaderLabel.DATE, HeaderLabel.SENT} and above:
                return False  # a header has one time, so the first is the sender's own
            if label and (labels or label is not HeaderLabel.OTHER):
                labels.append((label, [value]))
            elif not labels:
                return False
            elif value and above and len(labels[-1][1]) < 3 and not LABEL.match(value):
                labels[-1][1].append(value)  # a continuation line
            elif value or not above:
                return _describes_mail(labels, subject)
        above = line
    return _describes_mail(labels, subject)


@lru_cache(maxsize=64)  # overlapping ranges of lines are examined one after the other
def _parse_labels(line: str) -> list[tuple[HeaderLabel | None, str]]:
    """Splits a line into (label, value) pairs, such as ``(HeaderLabel.FROM, "Ada")``. The label is None for a part
    without a known one."""
    pairs: list[tuple[HeaderLabel | None, str]] = []
    for part in NEXT_LABEL.split(line) if line.count(":") > 1 else [line]:
        match = LABEL.match(part)
        # Mail clients capitalize labels.
        label = LABELS.get(match[1].lower().strip()) if match and not match[1][0].islower() else None
        pairs.append((label, match[2].strip("* ")) if match and label else (None, part.strip()))
    return pairs


def _describes_mail(labels: list[tuple[HeaderLabel, list[str]]], subject: str) -> bool:
    """Returns whether labeled values are the header of a mail, and not a form.

    They need a From or a To, and two of these: a time; an address, or both Sent and Subject; the same topic as
    ``subject``, among at least three labels."""
    kinds = {label for label, _ in labels}
    people = kinds & {HeaderLabel.FROM, HeaderLabel.TO}
    has_time = any(label in (HeaderLabel.DATE, HeaderLabel.SENT) and _has_time(value) for label, value in labels)
    looks_sent = {HeaderLabel.SENT, HeaderLabel.SUBJECT} <= kinds or any(
        label in people and "@" in " ".join(value) for label, value in labels
    )
    has_same_topic = any(
        label is HeaderLabel.SUBJECT and topic(value[0]) == topic(subject) != "" for label, value in labels
    )
    return people != set() and (
        (has_time and looks_sent) or (has_same_topic and (has_time or looks_sent) and len(kinds) > 2)
    )


def _has_time(value: list[str]) -> bool:
    """Returns whether the lines contain at least four numbers, as a date with a time does."""
    return len(re.findall(r"\d+", " ".join(value)[:100])) >= 4


def is_notes_header(lines: list[str], first: int) -> bool:
    """Returns whether a Lotus Notes header begins at line ``first``: a sender, a time, and then "To" and "Subject"
    without colons."""
    if not _NOTES_SENDER.fullmatch(lines[first][:MAX_LINE_LENGTH]):
        return False
    written = [normalize_line(line) for line in lines[first : first + 24] if line]
    labels = {LABELS.get(word.lower()) for line in written[1:10] for word in line.split()[:1]}
    return {HeaderLabel.TO, HeaderLabel.SUBJECT} <= labels and _has_time(written[1:2] or written)


def names_other_subject(lines: list[str], subject: str) -> bool:
    """Returns whether the lines are a header block whose subject differs from ``subject``, so that they introduce
    another mail than the one being answered."""
    topics = [
        topic(value)
        for line in lines
        for label, value in _parse_labels(normalize_line(line))
        if label is HeaderLabel.SUBJECT
    ]
    is_named = topics != [] and any(LABEL.match(line) for line in lines[:3])
    return is_named and topics[0] not in topic(subject.replace(":", "")) and topic(subject) not in topics[0]


# The forms of an attribution, such as "On 17 December 2026 at 16:37, Ada <ada@example.com> wrote:".
_DATE_FIRST = re.compile(r"\W*(?:[^\W\d_]+\W+){0,3}\d")  # most mail clients
_NAME_FIRST = re.compile(  # Gmail in some languages, Gnus and other old clients
    r"(?:(?!\w{4}[.!?] )[^<>@]){0,80}<\s?[^\s<>@]+@[^\s<>@]+>|[\w.+-]+@[\w.-]+ \([^()]{1,80}\)"
)
_OLD_GMAIL = re.compile(r"\d{4}/\d\d?/\d\d? [^:]*<\S+@\S+>|\d{4}-\d\d-\d\d \d\d?:\d\d GMT[+-]\d\d:\d\d \D+")
_ATTRIBUTION_START = re.compile(r"(?:On|At|Am|Le|El|Il|Op|Em|Den|Dne|W dniu) (?:[^\W\d]{2,10}\.?,? ){0,2}\d")
_PERSONAL_WORDING = re.compile(
    r"\b(?:I|[Ww]e|[Ii]ch|[Ww]ir|[Jj]['’]ai|[Nn]ous|[Yy]o|[Ii]k|[Jj]ag|[Jj]eg) [a-zà-ÿ]"
    r"|[:：]\s+[^\d\s<]|[!?]\s|wrote (?![oi]n )[a-z]"
)
_ENDS_WITH_MAILBOX = re.compile(r"@[^\s<>()@]+[\s<>)]*[>)][\s\"]*[:：]$")  # Gmail and Yandex in Russian, and others
_YEAR = re.compile(r"(?<!\d)(?:14|19|20|25)\d\d(?!\d)|\d[./-]\d{1,2}[./-]\d{2}\b")
_MIN_WRAPPED_LENGTH = 30  # a shorter line was not wrapped by a mail client
_ENDS_SENTENCE = re.compile(r"(?:\w{5,}[.]|[!?:;])$")


def find_attribution(lines: list[str], last: int, *, quoted: bool) -> tuple[int, str] | None:
    """Finds an attribution, such as "On 17 December 2026 at 16:37, Ada <ada@example.com> wrote:", that ends at line
    ``last`` and may be wrapped.

    Returns the index of its first line and the text before it on that line, or None if there is none. ``quoted`` says
    whether the lines below are marked as a quote."""
    end = normalize_line(lines[last])
    if not end.endswith((":", "：", "-", "> wrote")) and not (
        _OLD_GMAIL.match(end) and not any(lines[last + 1 : last + 2])
    ):
        return None
    if (opening := _find_short_opening(lines, last, quoted=quoted)) is not None:
        return opening, ""
    text = ""
    attribution = None
    for first in range(last, max(-1, last - 6), -1):
        line = normalize_line(lines[first])
        if not line and text.startswith("<"):
            continue  # as Polymail writes it
        if not line.strip("-") or line[0] == ">" or (text and _ENDS_SENTENCE.search(line)):
            break
        if attribution is not None and not _begins_with_date(line, text):
            break
        text = f"{line} {text}".strip()
        if text.count(">") > text.count("<"):
            continue  # wrapped within an address
        # Some phones do not start a new line for the attribution, so the sender's text may precede it.
        start = max((match.start() for match in _ATTRIBUTION_START.finditer(line)), default=0)
        may_start_here = first == last or len(line) >= _MIN_WRAPPED_LENGTH or line.endswith(" <")
        if may_start_here and _is_attribution(text[start:] if line[:start].strip("- ") else text, quoted=quoted):
            text_before = ""
            if start:
                # Normalizing has shifted the offsets, so search the original line for the attribution's beginning.
                offset = lines[first].rfind(line[start : start + 6])
                text_before = lines[first][:offset].rstrip("*- ")
            attribution = first, text_before
    return attribution


def _find_short_opening(lines: list[str], last: int, quoted: bool) -> int | None:
    """Returns the first line of an attribution that ends at line ``last`` and is broken where no answer ends: before
    the address, or at the commas around the time. Such lines can be short, but hold only one date and a name."""
    above = range(last, max(-1, last - 4), -1)
    first = next((index for index in above if _ATTRIBUTION_START.match(lines[index][:50])), last)
    if first == last:
        return None
    texts = [normalize_line(line) for line in lines[first : last + 1]]
    opening, bracket, rest = "\n".join(texts).partition("<")
    *dates, _ = opening.rstrip().split("\n")
    if not bracket or "@" not in re.split("[<>]", rest, maxsplit=1)[0]:  # The "<" does not begin an address.
        return None
    if not all(texts) or re.search(r"\d", rest.partition(">")[2]) or len(_YEAR.findall(opening)) > 1:
        return None
    if dates and not (all(date.endswith(",") for date in dates) and re.search(r"\d:\d\d", dates[-1])):
        return None
    has_prose = re.search(r"\s[a-z]{4,}\s(?!\d)", opening) or len(rest.partition(">")[2].split()) > 3
    return first if not has_prose and _is_attribution(" ".join(texts), quoted=quoted) else None


def _begins_with_date(line: str, rest: str) -> bool:
    """Returns whether ``line`` is the wrapped beginning of the attribution ``rest``, with the date that ``rest``
    lacks."""
    if not _YEAR.search(line) or _YEAR.search(rest):
        return False
    ends = line[-1].isdigit() or len(line) + len(rest.split()[0]) > 70  # the next word did not fit
    return rest.startswith("<") or (ends and _ATTRIBUTION_START.match(line) is not None)


def _is_attribution(text: str, quoted: bool) -> bool:
    """Returns whether the text has the form of an attribution. Less evidence is needed if ``quoted`` says that a
    quote follows."""
    if _PERSONAL_WORDING.search(text):
        return False
    has_verb = WROTE.search(text) is not None
    if text.startswith("--") and text.endswith("--"):
        return has_verb  # Android's "---- Ada wrote ----", and Zoho's with a date
    if _OLD_GMAIL.fullmatch(text):
        return True
    name = _NAME_FIRST.match(text)
    verb = WROTE.search(text, name.end()) if name else None
    if name and verb and (quoted or "<" in name[0]):
        between = text[name.end() : verb.start()]
        if (len(between) < 8 and between == between.lower()) or any(map(str.isdigit, between)):
            return True
    if not _DATE_FIRST.match(text):
        return quoted and QUOTING.match(text) is not None
    numbers = len(re.findall(r"\d+", re.sub(r"[^\s<(]+@\S+", "", text)))
    has_year = _YEAR.search(text) is not None
    if not has_verb:
        return bool(has_year and re.search(r"\d:\d\d|\.\d\d, \"", text) and _ENDS_WITH_MAILBOX.search(text))
    if "@" in text:
        return quoted or numbers > 2
    # Without an address, it takes a date with a time (four numbers), or a year and a quote.
    return numbers > 3 or (quoted and has_year)


def normalize_line(line: str) -> str:
    """Returns the last ``MAX_LINE_LENGTH`` characters of a line, without invisible direction marks and without
    surrounding asterisks and blanks."""
    return _INVISIBLE.sub("", line[-MAX_LINE_LENGTH:]).strip("* \t")
