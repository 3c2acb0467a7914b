"""Separates the sender's own text from quotes, signatures and boilerplate.

Text is removed only if there is evidence that it is an earlier mail, its attribution or a signature. In doubt it
stays.

A marked quote, with ">" or in a blockquote, stays only if it shows that the sender has typed into it. Text that was
typed into an unmarked one, as in Outlook, cannot be told from it. It may then appear only in ``full_text``, unless a
line such as "see my answers below" announces it.
"""

import re
from itertools import groupby, pairwise

from .additions import strip_additions
from .attributions import find_attribution, is_header_block, is_notes_header, names_other_subject, normalize_line
from .html import ElementMark, TextLine
from .phrases import (
    ANSWERS_BELOW,
    GREETING,
    LABEL,
    POINTS_BELOW,
    WROTE,
    is_forwarded_message,
    is_original_message,
    topic,
)
from .signatures import HORIZONTAL_RULE, is_announced, is_name_of, is_only_greeting, strip_signature

_ATTRIBUTION_TAIL = re.compile(rf">+(?::$|,? ?(?:\w{{1,3}} )?(?:{WROTE.pattern}))")
_END_OF_LINK = re.compile(r" ?\S{0,200}[=/]\S{0,200}\)(?: >)?")
_UNSUBSCRIBE_FOOTER = re.compile(r"[^>].{0,200}://\S{0,200}unsubscribe")  # the end of an unquoted notification
_TITLE_BETWEEN_RULES = re.compile(r"-{8} [^-]{1,40} -{8}")  # Samsung's separator, in any language
_QUOTED_WORD = re.compile(r"> ?[^\W\d]")
_COMPARISON = re.compile(r">(?:= ?)?[$€£]?\d")  # ">100 pieces" or ">= 3.11"
_LITERAL_GREATER_THAN = re.compile(rf"{_COMPARISON.pattern}|>\s(?!\d+[.)] )\d|>>> ")
"""Matches a leading ">" that may be no quote, as in "> 100 pieces" or in text pasted from Python's prompt. The item
of a numbered list, as in "> 2. Which size?", is a quote."""

_AUTHOR_TAG = re.compile(r"(?:^|[.!?] )\[([\w ,.-]{1,60})\]:? .|^(\w+)> .")
"""Matches the name before an answer, as in "[Ada] Yes", "Which size? [Lovelace, Ada] Large" or "Ada> Yes"."""


def extract_new_text(lines: list[TextLine], subject: str, sender: str, *, is_reply: bool) -> list[TextLine]:
    """Returns the lines that the sender has written, without quotes, earlier mails, signatures and boilerplate.

    Forwarded mails are kept, and so are quotes unless ``is_reply`` is true. The earlier mail is also kept if the
    sender has answered inside it, or if it is unmarked and the sender has written at most a greeting outside it."""
    lines = _mark_comparisons(_repair_wrapping(lines))
    texts = [line.text for line in lines]
    start, end = _find_earlier_mail(lines, texts, subject)
    forwarded = _find_forwarded_mail(texts, start, is_reply=is_reply)
    if forwarded is not None:
        return [
            *_strip_quotes_and_signatures(lines[:forwarded], subject, sender, is_reply=is_reply, is_above_mail=True),
            TextLine(""),
            *_unquote(lines[forwarded:]),
        ]
    is_above_mail = start < len(lines) and not any(texts[end:])
    written = _strip_quotes_and_signatures(
        [*lines[:start], TextLine(""), *lines[end:]], subject, sender, is_reply=is_reply, is_above_mail=is_above_mail
    )
    own_texts = [line.text for line in written if line.text]
    introduction = " ".join(own_texts)[:2000]
    is_unquoted = start < len(lines) and not _is_quoted_below_header(texts[start:end])
    if is_unquoted:
        has_answers = bool(POINTS_BELOW.search(introduction)) or _has_tagged_answer(texts[start:end], sender)
    else:  # Answers between quoted lines are already in ``written``.
        has_answers = bool(ANSWERS_BELOW.search(introduction)) and _is_typed_into_quote(lines, sender)
    if has_answers:
        return lines  # the answers are inside the earlier mail
    only_greets = (
        len(own_texts) == 1 and GREETING.fullmatch(own_texts[0][:60]) and re.search(",$| .*!$", own_texts[0])
    )
    # If the text still begins with an attribution, the end of that earlier mail is unknown.
    is_cut_in_part = own_texts and find_attribution(own_texts, 0, quoted=False) == (0, "")
    keeps_all = (not own_texts or only_greets) if is_unquoted else is_cut_in_part
    return strip_additions(lines, sender) if keeps_all else written


def _repair_wrapping(lines: list[TextLine]) -> list[TextLine]:
    """Rejoins an attribution that was wrapped before the ">" of its address, and quotes the wrapped end of a quoted
    link."""
    joined = lines[:1]
    for line in lines[1:]:
        above = joined[-1].text
        if above.startswith(">") and _END_OF_LINK.fullmatch(line.text) and "http" in above[-500:] + line.text[:7]:
            line = TextLine(f"> {line.text}", joined[-1].mark)
        elif (
            _ATTRIBUTION_TAIL.match(line.text)
            and not above.startswith(">")
            and re.search(r"@[\w.-]+>?$", above[-100:])
        ):
            line = TextLine(joined.pop().text + line.text)
        joined.append(line)
    return joined


def _mark_comparisons(lines: list[TextLine]) -> list[TextLine]:
    """Marks lines such as ">500 EUR" as typed, if the mail client quotes with a space after its ">". The following
    lines are marked too, as long as they lack that space."""
    first_quote = next((line.text for line in lines if _QUOTED_WORD.match(line.text)), "")
    if not first_quote.startswith("> "):
        return lines
    marked = []
    is_typed = False
    for line in lines:
        is_typed = bool(_COMPARISON.match(line.text) or (is_typed and re.match(r">\w", line.text)))
        marked.append(line._replace(mark=ElementMark.TYPED) if is_typed and line.mark is ElementMark.NONE else line)
    return marked


def _is_quoted_below_header(texts: list[str]) -> bool:
    """Returns whether an earlier mail has a header of one paragraph, and then only quoted lines."""
    body = "\n".join(texts).strip().partition("\n\n")[2]
    return bool(body) and all(text.startswith(">") for text in body.split("\n") if text)


def _is_typed_into_quote(lines: list[TextLine], sender: str) -> bool:
    """Returns whether a quoted line has text that the sender has colored, or tagged with their name."""
    quoted = [line for line in lines if line.text.startswith(">")]
    is_colored = any(line.is_colored for line in quoted)
    return is_colored or _has_tagged_answer([line.text.lstrip("> ") for line in quoted], sender)


def _has_tagged_answer(texts: list[str], sender: str) -> bool:
    """Returns whether the sender has put their name or initials before an answer in these lines of an earlier
    mail."""
    initials = "".join(word[0] for word in re.findall(r"\w+", sender.rpartition("<")[0][:100])).upper()
    names = {tag[1] or tag[2] for text in texts for tag in _AUTHOR_TAG.finditer(text)}
    # A directory may list the surname first.
    has_initials = len(initials) > 1 and not names.isdisjoint([initials, initials[::-1]])
    return has_initials or any(is_name_of(sender, name.replace(",", " ")) for name in names)


def _find_earlier_mail(lines: list[TextLine], texts: list[str], subject: str) -> tuple[int, int]:
    """Returns the start and end index of an earlier mail whose lines are not quoted. Both are ``len(lines)`` if there
    is none.

    People also paste such mails on purpose. So one is not reported if the sender announces it, if it has another
    subject, or if it has none and a quote or a header block follows."""
    candidate = None
    footer = max((index for index, text in enumerate(texts) if _UNSUBSCRIBE_FOOTER.match(text)), default=0)
    skips = False  # whether the rest of this paragraph is skipped
    for number, text in enumerate(texts):
        skips = skips and text != ""
        if text.startswith(">") and not text.endswith(" >>>"):
            if number >= footer:
                candidate = None
        elif not text or skips:
            continue
        elif is_forwarded_message(normalize_line(text)):
            return candidate or (number, len(lines))
        elif _starts_earlier_mail(lines, texts, number, subject):
            first = _include_separator(texts, number)
            skips = True
            rest = texts[number : number + 10]
            if not is_announced(texts, first) and not names_other_subject(rest, subject):
                span = first, _end_of_earlier_mail(lines, number)
                has_same_topic = topic(subject) in topic("".join(rest).replace(":", ""))
                if (
                    has_same_topic
                    or lines[number].mark is ElementMark.OLD_MAIL
                    or not all(map(LABEL.match, rest[:3]))
                ):
                    return span
                candidate = candidate or span
        elif not "".join(texts[number + 1 : number + 4]).startswith(">"):
            attribution = find_attribution(texts, number, quoted=False)
            if attribution and not attribution[1] and not is_announced(texts, attribution[0]):
                span = _include_separator(texts, attribution[0]), _end_of_earlier_mail(lines, number)
                if candidate or lines[number].mark is ElementMark.OLD_MAIL:
                    return candidate or span  # two attributions show a thread
                candidate = span
    return candidate or (len(lines), len(lines))


def _starts_earlier_mail(lines: list[TextLine], texts: list[str], number: int, subject: str) -> bool:
    """Returns whether line ``number`` is the separator, or the first line of the header block, of an earlier mail."""
    if is_original_message(normalize_line(texts[number])) or is_notes_header(texts, number):
        return True
    if is_header_block(texts, number, subject):
        below = next((index for index in range(number, number + 14) if not any(texts[index : index + 1])), number)
        # If another block follows the blank line, this one is the sender's own text, such as "Date: Monday".
        return not is_header_block(texts, below + 1, subject)
    # For an unknown language, the mail client's mark and three labeled lines must suffice.
    marked = lines[number].mark is ElementMark.OLD_MAIL and re.search(
        r"@|\d\W?:\W?\d", "".join(texts[number : number + 2])
    )
    labels = [text for text in texts[number : number + 3] if marked and LABEL.match(normalize_line(text))]
    return len(labels) == 3 and not any(is_header_block(texts, number + below, subject) for below in (1, 2))


def _include_separator(texts: list[str], number: int) -> int:
    """Returns the start of an earlier mail at line ``number``, moved up to include the blank lines, horizontal rules
    and a title such as "Original Message" directly above it."""
    if number and _TITLE_BETWEEN_RULES.fullmatch(texts[number - 1]):
        number -= 1
    above = (
        index
        for index in range(number - 1, -1, -1)
        if texts[index] and not HORIZONTAL_RULE.fullmatch(texts[index][:100])
    )
    return next((index + 1 for index in above if normalize_line(texts[index]) != "Original Message"), 0)


def _end_of_earlier_mail(lines: list[TextLine], start: int) -> int:
    """Returns the index after the earlier mail that begins at ``start``. It ends with the marked element that
    contains its text, or with the quote below its header, or else with the whole mail."""
    rest = range(start + 1 + any(WROTE.search(line.text) for line in lines[start + 1 : start + 2]), len(lines))
    body = next((index for index in rest if lines[index].text and not LABEL.match(lines[index].text)), -1)
    if lines[body].mark is ElementMark.OLD_MAIL:
        return next(
            (index for index in rest if index > body > 0 and lines[index].mark is ElementMark.NONE), len(lines)
        )
    if lines[body].text.startswith("> "):
        unquoted = (
            index
            for index in rest
            if lines[index].text[:1] not in ("", ">") or lines[index].mark is ElementMark.TYPED
        )
        return next((index for index in unquoted if index > body), len(lines))
    return len(lines)


def _strip_quotes_and_signatures(
    lines: list[TextLine], subject: str, sender: str, *, is_reply: bool, is_above_mail: bool
) -> list[TextLine]:
    """Returns the lines without signatures and boilerplate, and in a reply also without quotes and their
    attributions. Quotes that the sender has typed or announced are kept.

    ``is_above_mail`` says that the earlier mail follows these lines. A blockquote without an attribution is then the
    sender's own."""
    own_marks = {ElementMark.TYPED, ElementMark.QUOTE} if is_above_mail else {ElementMark.TYPED}
    runs = [list(run) for _, run in groupby(lines, lambda line: line.text.startswith(">") and line.mark)]
    parts: list[list[TextLine]] = [[]]  # the text between the removed quotes
    removed_mark = None  # the mark of the last quote that was removed
    is_top_posted = False
    for number, run in enumerate(runs):
        part = parts[-1]
        is_inside_quote = is_top_posted and not part and number + 1 < len(runs)
        if is_inside_quote and _is_wrapped_quote(runs[number - 1][-1], run, runs[number + 1][0]):
            continue
        if not is_reply or not run[0].text.startswith(">"):
            part += run
            continue
        above = [line.text for line in part[-12:]]
        quoted = [line.text.lstrip("> ") for line in run]
        last = max((index for index, text in enumerate(above) if text), default=None)
        if last is not None and (attribution := find_attribution(above[: last + 1], last, quoted=True)):
            first_line, text_before = attribution
            part[first_line - len(above) :] = [TextLine(text_before)]
        elif is_announced(above, len(above)) or run[0].mark in own_marks - {removed_mark}:
            part += run
            continue
        elif (
            removed_mark is not run[0].mark and (quote_start := _find_quoted_attribution(quoted, subject)) is not None
        ):
            if any(quoted[:quote_start]):
                part += run[:quote_start]
        elif not (above or removed_mark) or not _is_quote(run, runs[number + 1 : number + 4], removed_mark):
            part += run
            continue
        if removed_mark is None:
            top = [line.text for line in part]
            is_top_posted = not is_only_greeting(top) and not POINTS_BELOW.search(" ".join(top)[:2000])
        removed_mark = run[0].mark
        parts.append([])
    has_written = any(not is_only_greeting([line.text for line in part]) for part in parts[:-1])
    parts = [
        strip_additions(part, sender, is_top=part is parts[0], is_below_reply=has_written and part is parts[-1])
        for part in parts
    ]
    written: list[TextLine] = []
    for part in parts:
        if own_part := strip_signature(part, sender):
            written += [*own_part, TextLine("")]
    rest = [line for part in parts for line in part if line.text]
    is_signature = len(rest) > 2 or any(is_name_of(sender, line.text) for line in rest)
    return written if written or is_signature else rest


def _is_wrapped_quote(above: TextLine, run: list[TextLine], below: TextLine) -> bool:
    """Returns whether ``run`` is the rest of the quoted line ``above``, which was wrapped without ">".

    That line must be full and stop in the middle of a sentence. The run must touch the quote on both sides and finish
    the sentence, which the quoted line ``below`` therefore does not continue."""
    texts = [above.text, *(line.text for line in run)]
    if above.mark is not ElementMark.NONE or below.text.lstrip("> ")[:1].islower():
        return False
    # A line is full if it fits in 80 columns, and the next word would have passed column 72.
    return texts[-1].endswith((".", "!", "?", '"', "”")) and all(
        len(full) <= 80
        and rest[:1].islower()
        and len(f"{full} {rest.split()[0]}") > 72
        and re.search(r" [^\W\dA-Z]+,?$", full)
        for full, rest in pairwise(texts)
    )


def _is_quote(run: list[TextLine], following: list[list[TextLine]], removed_mark: ElementMark | None) -> bool:
    """Returns whether a run of lines without an attribution continues a removed quote, or is a blockquote that ends
    the mail. ``removed_mark`` is the mark of the last removed quote."""
    if run[0].mark is ElementMark.QUOTE:
        return removed_mark is ElementMark.QUOTE or not any(
            line.text for later_run in following for line in later_run
        )
    return removed_mark is run[0].mark and not all(_LITERAL_GREATER_THAN.match(line.text) for line in run)


def _find_quoted_attribution(quoted: list[str], subject: str) -> int | None:
    """Returns the index of the attribution or header block within quoted lines, or None if there is none. Apple Mail
    and others quote the line "On … wrote:" too."""
    for number, text in enumerate(quoted):
        if text and (attribution := find_attribution(quoted, number, quoted=True)) and not attribution[1]:
            return attribution[0]
        if text and (is_header_block(quoted, number, subject) or is_original_message(text)):
            return number
    return None


def _find_forwarded_mail(texts: list[str], earlier_start: int, is_reply: bool) -> int | None:
    """Returns the index at which a forwarded mail begins, or None if there is none outside the mail being answered.
    ``earlier_start`` is the start of the unquoted earlier mail."""
    first = next(
        (index for index, text in enumerate(texts[:earlier_start]) if text.startswith(">") and text.strip("> ")),
        earlier_start,
    )
    text = normalize_line("".join(texts[first : first + 1]).lstrip("> "))
    if is_forwarded_message(text) or (not is_reply and first < earlier_start and LABEL.match(text) and "@" in text):
        above = max((index for index in range(first) if texts[index]), default=None)
        if above is None or not find_attribution(texts, above, quoted=True):
            return first
    is_forwarded = earlier_start < len(texts) and (
        not is_reply or is_forwarded_message(normalize_line(texts[earlier_start]))
    )
    return earlier_start if is_forwarded else None


def _unquote(lines: list[TextLine]) -> list[TextLine]:
    """Removes one level of ">" from a forwarded mail that is quoted as a whole, as by Apple Mail."""
    quoted = any(line.text.startswith(">") for line in lines[:3])
    return [TextLine(re.sub("^> ?", "", line.text), line.mark) for line in lines] if quoted else lines
