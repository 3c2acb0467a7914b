"""Parses Markdown with markdown-it, and adds what messages need: bare links, mentions, channels, emoji."""

import re
from collections.abc import Iterator, Sequence

from markdown_it import MarkdownIt
from markdown_it.common.utils import escapeHtml
from markdown_it.renderer import RendererHTML
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token
from markdown_it.utils import EnvType, OptionsDict

from postroom.processors.markdown.blocks import install_block_rules
from postroom.processors.markdown.code import highlight
from postroom.processors.markdown.emoji_codes import with_emoji
from postroom.processors.markdown.inline import install_inline_rules
from postroom.processors.markdown.links import Links

SCHEMES = ("http", "https", "mailto", "tel")
"""The URL schemes that links may have. Others could start programs on the reader's computer."""

_RELATIVE_URL = re.compile(r"[/#.]|\?\w|[\w-]+[/.#?]")

MAX_LINK_LENGTH = 2_000
"""The maximum length of a URL. Encoding a host name with many distinct characters is slow."""

_LETTER = r"[^\W\u2e80-\uffef]"
"""Matches a word character that is not Chinese, Japanese or Korean. Those languages have no spaces, so a link or a
mention may follow any of their characters."""

_NOT_IN_LINKS = r"\s<>`“”„«»‹›…、。，；：！？（）【】《》「」『』"
_SCHEME = re.compile(rf"(?<!{_LETTER})(?<![.+-])https?\Z", re.IGNORECASE)
_WWW = re.compile(rf"(?<!{_LETTER})(?<![.@/+-])www\.(?=[^\W_])", re.IGNORECASE)
_BARE_URL = re.compile(rf"(?:://|www\.)\w(?:[^{_NOT_IN_LINKS}\[\]]|\[[^{_NOT_IN_LINKS}\[\]]*\])*", re.IGNORECASE)
_TRAILING_PUNCTUATION = "?!.,:;*_~'\"‘’–—،؛؟۔।"  # belongs to the sentence if it is at the end of a link
_MENTION = re.compile(rf"(?<!{_LETTER})(?:(?<![.@#])@|(?<![.@#&/])#)(?>\w+(?:[.-]\w+)*)(?![@/]\w)")
_URL_PREFIX = re.compile(r"(?<![^\s(])[^\s@]*\.[^\s@]*/\Z")  # chat.example/@ada


def parse(text: str, people: Links, channels: Links, images: bool) -> tuple[list[Token], str, list[str]]:
    """Parses a message, and returns its tokens, its HTML, and the mentioned names that ``people`` knows."""
    env: EnvType = {"images": images}
    tokens = _markdown.parse(text, env)
    inline = [child for token in tokens for child in token.children or ()]
    for kind, links in (("mention", people), ("channel", channels)):
        names = dict.fromkeys(token.content[1:] for token in inline if token.type == kind)
        env[kind] = links(set(names)) if names else {}
        if kind == "mention":
            mentions = [name for name in names if name in env[kind]]
    return tokens, str(_markdown.renderer.render(tokens, _markdown.options, env)), mentions


class _Renderer(RendererHTML):
    """An HTML renderer for the additional token types. Each method renders the type that it is named after."""

    def mention(self, tokens: Sequence[Token], index: int, options: OptionsDict, env: EnvType) -> str:
        """Renders a mention or a channel: as a link, in bold if it has no URL, or as text if it is unknown."""
        token = tokens[index]
        link = env[token.type].get(token.content[1:])
        text = escapeHtml(token.content)
        if link is None:
            return text
        if not link:
            return f'<b class="{token.type}">{text}</b>'
        return f'<a class="{token.type}" href="{escapeHtml(link)}">{text}</a>'

    channel = mention

    def margin(self, tokens: Sequence[Token], index: int, options: OptionsDict, env: EnvType) -> str:
        """Renders a line's indentation as non-breaking spaces."""
        return "&nbsp;" * len(tokens[index].content)


class _Markdown(MarkdownIt):
    """The markdown-it parser, configured with the rules for messages."""

    def __init__(self) -> None:
        options = {"html": False, "xhtmlOut": False, "breaks": True, "tasklists": True, "highlight": highlight}
        super().__init__("commonmark", options, renderer_cls=_Renderer)
        self.enable(["table", "strikethrough"])
        install_block_rules(self)
        # Text also ends before www., so that ``_bare_link`` sees it.
        self.inline.terminator_re = re.compile(f"{self.inline.terminator_re.pattern}|{_WWW.pattern}", re.IGNORECASE)
        self.inline.ruler.before("text", "bare_link", _bare_link)
        install_inline_rules(self)
        # Before escaped characters are joined with the rest, so that \@name is not a mention.
        self.core.ruler.before("text_join", "postprocess", _postprocess)

    def normalizeLink(self, url: str) -> str:  # noqa: N802
        """Returns the encoded URL, with ``http://`` before a leading ``www.``, or "" if it is too long."""
        if _WWW.match(url):
            url = f"http://{url}"
        return super().normalizeLink(url) if len(url) <= MAX_LINK_LENGTH else ""

    def normalizeLinkText(self, link: str) -> str:  # noqa: N802
        return link  # not decoded, because a decoded host may look like another one

    def validateLink(self, url: str) -> bool:  # noqa: N802
        """Returns whether a URL may be linked: it is short enough, and is relative or has one of ``SCHEMES``."""
        scheme, colon, _ = re.split("[/?#]", url, maxsplit=1)[0].partition(":")
        # A single word is not a URL: f[x](y) is code.
        known = scheme.lower() in SCHEMES if colon else _RELATIVE_URL.match(url) is not None
        return len(url) <= MAX_LINK_LENGTH and known


def _bare_link(state: StateInline, silent: bool) -> bool:
    """Parses a URL without markup, such as https://example.com or www.example.com, into a link. The parser calls this
    at each special character, which here is the colon or the first w."""
    if state.linkLevel:
        return False
    if state.src.startswith("://", state.pos):
        scheme = _SCHEME.search(state.src[max(0, state.pos - 6) : state.pos])
    else:
        scheme = _WWW.match(state.src, state.pos)
    # ``_BARE_URL`` reads on to the next space. That would take long if it did so at each character.
    if scheme is None or (match := _BARE_URL.match(state.src, state.pos, state.posMax)) is None:
        return False
    rest = match[0].rstrip(_TRAILING_PUNCTUATION)
    while rest.endswith(")") and rest.count(")") > rest.count("("):
        rest = rest[:-1].rstrip(_TRAILING_PUNCTUATION)
    address = scheme[0] + rest if rest.startswith("://") else rest
    if not silent and len(rest) > MAX_LINK_LENGTH:
        state.append_pending(rest)
    elif not silent:
        state.pending = state.pending[: len(state.pending) - (len(address) - len(rest))]
        link = state.push("link_open", "a", 1)
        link.attrs, link.markup = {"href": state.md.normalizeLink(address)}, "autolink"
        state.push("text", "", 0).content = address
        state.push("link_close", "a", -1)
    state.pos += len(rest)
    return True


def _postprocess(state: StateCore) -> None:
    """Adjusts the parsed tokens: keeps explicit list numbers, turns the alignment of cells into attributes, and
    applies ``_rewrite_inline`` to inline content."""
    numbers: list[int] = []  # of the last item in each list that is open
    for block in state.tokens:
        if block.type in ("bullet_list_open", "ordered_list_open"):
            numbers.append(int(block.attrs.get("start", 1)) - 1)
        elif block.type in ("bullet_list_close", "ordered_list_close"):
            numbers.pop()
        elif block.type == "list_item_open" and block.info:
            number = int(block.info)
            if number not in (numbers[-1], numbers[-1] + 1):  # many write 1. 1. 1.
                block.attrs["value"] = number
            numbers[-1] = number
        if block.type in ("th_open", "td_open") and (style := block.attrs.pop("style", None)):
            block.attrs["align"] = str(style).removeprefix("text-align:")  # many sites forbid inline styles
        if block.children:
            block.children = list(_rewrite_inline(block.children, images=state.env["images"]))


def _rewrite_inline(tokens: list[Token], images: bool) -> Iterator[Token]:
    """Yields inline tokens with emoji, mentions and channels recognized, and with ``rel="nofollow noreferrer"`` on
    links. Unless ``images`` is true, images become links."""
    link: Token | None = None
    for number, token in enumerate(tokens):
        if token.type == "link_open":
            token.attrs["rel"] = "nofollow noreferrer"
            link = token
        elif token.type == "link_close":
            if link and tokens[number - 1] is link:  # it has no text
                yield Token("text", "", 0, content=str(link.attrs["href"]))
            link = None
        if token.type == "image" and not images:
            address = str(token.attrs["src"])
            alternative = "".join(" " if child.tag == "br" else child.content for child in token.children or ())
            text = Token("text", "", 0, content=alternative or address)
            if link:
                yield text
            else:
                yield Token("link_open", "a", 1, attrs={"href": address, "rel": "nofollow noreferrer"})
                yield text
                yield Token("link_close", "a", -1)
        elif token.type == "text" and not (link and link.markup == "autolink"):
            yield from _split_mentions(with_emoji(token.content), in_link=link is not None)
        else:
            yield token


def _split_mentions(text: str, in_link: bool) -> Iterator[Token]:
    """Splits a text into text, mention and channel tokens. Inside a link, yields it as a single text token."""
    end = 0
    for match in () if in_link else _MENTION.finditer(text):
        kind = "mention" if match[0][0] == "@" else "channel"
        if kind == "mention" and _URL_PREFIX.search(text, max(0, match.start() - 100), match.start()):
            continue
        yield Token("text", "", 0, content=text[end : match.start()])
        yield Token(kind, "", 0, content=match[0])
        end = match.end()
    yield Token("text", "", 0, content=text[end:])


_markdown = _Markdown()
