"""Turns parsed Markdown into plain text, as people write it in mails."""

from collections.abc import Iterable

from markdown_it.token import Token


def plain_text(tokens: Iterable[Token]) -> str:
    """Returns parsed Markdown as plain text. Lists, quotes and code keep their layout, and a link's URL follows its
    text in parentheses."""
    lines: list[str] = []
    margins: list[list[str]] = []  # per open quote or item: [first line's prefix, until it is used; later prefix]
    cells: list[str] | None = None
    gap = False  # whether an empty line precedes the next block

    def add(text: str) -> None:
        """Appends the lines of a block, each with the prefixes of the enclosing quotes and list items."""
        nonlocal gap
        if gap and lines:
            lines.append("".join(margin[0] for margin in margins if len(margin) == 1))
        for line in text.split("\n"):
            lines.append("".join(margin.pop(0) if len(margin) > 1 else margin[0] for margin in margins) + line)
        gap = False

    for token in tokens:
        match token.type:
            case "blockquote_open":
                margins.append(["> ", "> "])
            case "list_item_open":
                mark = f"{token.info}{token.markup} " if token.info else "- "
                box = {True: "[x] ", False: "[ ] ", None: ""}[token.meta.get("checked")]
                margins.append([mark + box, " " * len(mark)])
            case "blockquote_close" | "list_item_close":
                margins.pop()
            case "tr_open":
                cells = []
            case "tr_close":
                add(" | ".join(cells or ()))
                cells = None
            case "inline" if cells is not None:
                cells.append(_inline_text(token.children or ()))
            case "inline":
                add(_inline_text(token.children or ()))
            case "fence" | "code_block":
                add(token.content.rstrip("\n"))
                gap = True
            case "hr":
                add("---")
                gap = True
            case "heading_close" | "table_close":
                gap = True
            case "paragraph_close":
                gap = not token.hidden
            case "bullet_list_close" | "ordered_list_close" if token.level == 0:
                gap = True
    return "\n".join(line.rstrip() for line in lines)


def _inline_text(children: Iterable[Token]) -> str:
    """Returns inline tokens as plain text. Emphasis markers are dropped, except inside a word."""
    tokens = list(children)
    parts: list[str] = []
    address = ""
    link_start = 0
    marks: list[int] = []  # where emphasis began
    for index, token in enumerate(tokens):
        match token.type:
            case "softbreak" | "hardbreak":
                parts.append("\n")
            case "link_open":
                address = "" if token.markup == "autolink" else str(token.attrs["href"])
                link_start = len(parts)
            case "link_close":
                if address and address != "".join(parts[link_start:]):
                    parts.append(f" ({address})")
            case "em_open" | "strong_open":
                marks.append(len(parts))
                parts.append("")
            case "em_close" | "strong_close":
                emphasis_start = marks.pop()
                before = parts[emphasis_start - 1][-1:] if emphasis_start else ""
                after = tokens[index + 1].content[:1] if index + 1 < len(tokens) else ""
                # Inside a word the markers may be literal, as in a*b*c. Chinese has no spaces between words.
                is_in_word = any(character.isalnum() and character < "\u2e80" for character in before + after)
                parts[emphasis_start] = token.markup if is_in_word else ""
                parts.append(parts[emphasis_start])
            case "s_open" | "s_close":
                parts.append(token.markup)  # without the marker, struck-out text would read as valid
            case "image":
                parts.append("".join(child.content for child in token.children or ()))
            case _:
                parts.append(token.content)
    return "".join(parts)
