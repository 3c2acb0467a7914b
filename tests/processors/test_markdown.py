"""Messages as HTML and as plain text. What strangers may try is in the soak ``markdown-hostile``."""

import re
import subprocess
import sys
from html import unescape

import pytest
from django.core.exceptions import ImproperlyConfigured
from hypothesis import given, settings
from hypothesis import strategies as st

from postroom.processors.markdown import MAX_TEXT_LENGTH, render
from postroom.processors.markdown.apps import check_libraries

EMOJI = {":tada:": "🎉", ":+1:": "👍", ":white_check_mark:": "✅", ":t-rex:": "🦖", ":fire:": "🔥"}
LINK = '<a href="{0}" rel="nofollow noreferrer">{0}</a>'


@pytest.mark.parametrize(
    ("markdown", "html"),
    [
        ("one\ntwo", "one<br>\ntwo"),
        ("see https://example.com/_a_/(b)?c=1, or", f"see {LINK.format('https://example.com/_a_/(b)?c=1')}, or"),
        ("(**https://example.com**)", f"(<strong>{LINK.format('https://example.com')}</strong>)"),
        ("[a https://b.example](/c)", '<a href="/c" rel="nofollow noreferrer">a https://b.example</a>'),
        ("README.md xhttps://a `https://b`", "README.md xhttps://a <code>https://b</code>"),
        (":tada: :+1: \\:tada: `:tada:` :no_such: 10:30:45", "🎉 👍 :tada: <code>:tada:</code> :no_such: 10:30:45"),
        ("~~no~~ <b>", "<s>no</s> &lt;b&gt;"),
        ("[a](javascript:b)", "[a](javascript:b)"),
        ("![a *cat*](https://c.example)", LINK.format("https://c.example").replace(">https://c.example", ">a cat")),
        ("https://a.example/:tada:#b", LINK.format("https://a.example/:tada:#b")),
        ("[![cat](/c)](/d)", '<a href="/d" rel="nofollow noreferrer">cat</a>'),
    ],
)
def test_inline_markup_is_rendered(markdown: str, html: str) -> None:
    assert render(markdown).html == f"<p>{html}</p>\n"


@pytest.mark.medium
@given(st.lists(st.tuples(st.sampled_from(["", " ", "yes", "好", "да", "(", "!"]), st.sampled_from(list(EMOJI)))))
@settings(deadline=None, max_examples=200, derandomize=True)
def test_codes_are_replaced_whatever_they_touch(pieces: list[tuple[str, str]]) -> None:
    text = "".join(before + code for before, code in pieces)
    assert render(f"so {text}ok").html == f"<p>so {''.join(before + EMOJI[code] for before, code in pieces)}ok</p>\n"


@pytest.mark.parametrize(
    ("markdown", "text"),
    [(":x::100::v:", "❌💯✌️"), ("nice:100:", "nice💯"), ("at 12:30:tada:", "at 12:30🎉"), ("Done::tada:", "Done:🎉")],
)
def test_emoji_codes_are_told_apart_from_digits_and_colons(markdown: str, text: str) -> None:
    assert render(markdown).html == f"<p>{text}</p>\n"


@pytest.mark.parametrize(
    "text",
    [
        *("12:30:45", "1:100:5", "app.py:100: error", "root:x:0:0", "a:b:c", "std::thread::spawn", "user:key:17"),
        *("2001:db8:a:b:cd:1234::1", "00:1a:ab:cd:ef:01", "ftp://a.example/:tada:", "arn:aws:iam::1:key:a"),
    ],
)
def test_other_colons_make_no_emoji(text: str) -> None:
    assert render(text).html == f"<p>{text}</p>\n"


A = '<a href="{}" rel="nofollow noreferrer">{}</a>'


@pytest.mark.parametrize(
    ("markdown", "html"),
    [
        ("[todo]: milk", "<p>[todo]: milk</p>"),
        ("[a][1]\n\n[1]: /x", f"<p>{A.format('/x', 'a')}</p>"),
        ("+", "<p>+</p>"),
        ("2.", "<p>2.</p>"),
        ("##", "<p>##</p>"),
        (">", "<p>&gt;</p>"),
        ("```cat a\ncat b\n```", "<pre><code>cat a\ncat b\n</code></pre>"),
        ("```cat a\ncat b```\nc", "<pre><code>cat a\ncat b\n</code></pre>\n<p>c</p>"),
        ("```maybe\n```", "<pre><code>maybe\n</code></pre>"),
        ('```text title="a"\nb\n```', '<pre><code class="language-text">b\n</code></pre>'),
        ("|a|b|\n|-|-|\n|1|2|3|", "<p>|a|b|<br>\n|-|-|<br>\n|1|2|3|</p>"),
        ("> a\n> b\nc", "<blockquote>\n<p>a<br>\nb</p>\n</blockquote>\n<p>c</p>"),
        ("- a\n  b\nc", "<ul>\n<li>a<br>\nb</li>\n</ul>\n<p>c</p>"),
        ("a\n---\nb", "<p>a</p>\n<hr>\n<p>b</p>"),
        ("5*2*3 *b*", "<p>5*2*3 <em>b</em></p>"),
        ("if a:\n    b", "<p>if a:<br>\n&nbsp;&nbsp;&nbsp;&nbsp;b</p>"),
        ("__b__ __Two words__", "<p><strong>b</strong> <strong>Two words</strong></p>"),
        ("[](/x)", f"<p>{A.format('/x', '/x')}</p>"),
        ("5. a\n7. b", '<ol start="5">\n<li>a</li>\n<li value="7">b</li>\n</ol>'),
        ("1. a\n1. b", "<ol>\n<li>a</li>\n<li>b</li>\n</ol>"),
        ("これは**「b」**です", "<p>これは<strong>「b」</strong>です</p>"),
        (r"\*a\* 1\. \_b\_", "<p>*a* 1\\. _b_</p>"),
    ],
)
def test_what_is_typed_does_not_disappear_or_move(markdown: str, html: str) -> None:
    assert render(markdown).html == f"{html}\n"


@pytest.mark.parametrize(
    "typed",
    [
        r"¯\_(ツ)_/¯ ^_^ -_- *_*",
        r"\\server\_old\*.txt ^\d+\.\w",
        "app/__init__.py __main__",
        "{*.js,*.ts} a/**/b /*c*/ _.map((_, x) => x)",
        "* * * * * run",
        "a[b](c) &nbsp; &copy;",
        ">=5",
        "call[name]()",
        "$_[0] + $_[1] __GLIBC_MINOR__ __enter__",
        r"(\[)(\s*)([a-z]*) \*STDOUT",
        "@ada@chat.example @ada/package",
        "docker run \\\nb",
        "```",
        "```js",
    ],
)
def test_faces_paths_and_code_stay_as_they_are(typed: str) -> None:
    message = render(typed, people=lambda names: dict.fromkeys(names, "/ada"))
    assert message.text == typed
    assert unescape(message.html) == f"<p>{typed.replace(chr(10), '<br>' + chr(10))}</p>\n"


@pytest.mark.parametrize(
    ("markdown", "links"),
    [
        ("“https://a.example/b” «https://c.example»", ["https://a.example/b", "https://c.example"]),
        ("看https://a.example/b、好", ["https://a.example/b"]),
        ("(www.a.example/_b), [c](www.d.example)", ["http://www.a.example/_b", "http://www.d.example"]),
        ("awww.a.example b@www.c.example", []),
        ("https://a.example/1_2—", ["https://a.example/1_2"]),
    ],
)
def test_bare_links_end_before_surrounding_punctuation(markdown: str, links: list[str]) -> None:
    assert re.findall('href="(.*?)"', render(markdown).html) == links


def test_mentions_are_found_beside_other_signs() -> None:
    text = "@ada/@bob 你好@eve chat.example/@kim lee@example.com"
    assert render(text, people=lambda names: dict.fromkeys(names, "")).mentions == ["ada", "bob", "eve"]


def test_images_are_rendered_on_request() -> None:
    assert render("![cat](/c)", images=True).html == '<p><img src="/c" alt="cat"></p>\n'


def test_code_has_colours() -> None:
    html = render("```python\nif a < 1:  # b\n```\n\n```text\nif\n```").html
    assert '<span class="keyword">if</span> a &lt; <span class="number">1</span>' in html
    assert '<code class="language-text">if\n</code>' in html


def test_mentions_are_resolved_in_one_lookup() -> None:
    asked = []

    def people(names: set[str]) -> dict[str, str]:
        asked.append(names)
        return {"ada": "", "Bob-B": "/p/?a&b"}

    text = "@ada, @Bob-B. @ada \\@ada `@ada` [@ada](/x) @eve ada@ada.example #ada #general"
    rendered = render(text, people=people, channels=lambda names: {"general": f"/{len(names)}"})
    assert asked == [{"ada", "Bob-B", "eve"}]
    assert rendered.mentions == ["ada", "Bob-B"]
    assert rendered.html == (
        '<p><b class="mention">@ada</b>, <a class="mention" href="/p/?a&amp;b">@Bob-B</a>. '
        '<b class="mention">@ada</b> @ada <code>@ada</code> <a href="/x" rel="nofollow noreferrer">@ada</a> @eve '
        "ada@ada.example #ada "
        '<a class="channel" href="/2">#general</a></p>\n'
    )
    render("nobody", people=people)
    assert len(asked) == 1, "it is not called if there are no names"


TEXT = """\
# Plan :rocket:

See *this* [page](https://example.com/a) and https://example.com.

1. one
2. two
   - [x] ~~three~~
   - [ ] four

> quoted
>
> > twice

```python
if a:

    b()
```

| a | b |
|---|--:|
| 1 | `2` |

---
the end
"""

PLAIN = """\
Plan 🚀

See this page (https://example.com/a) and https://example.com.

1. one
2. two
   - [x] ~~three~~
   - [ ] four

> quoted
>
> > twice

if a:

    b()

a | b
1 | 2

---

the end"""


def test_the_plain_text_has_no_markup() -> None:
    assert render(TEXT).text == PLAIN
    assert render("a*b*c, un**be**lievable, 这是**重点**内容 *d*").text == "a*b*c, un**be**lievable, 这是重点内容 d"
    assert render("https://example.com/ä <b@example.com>").text == "https://example.com/ä b@example.com"


@pytest.mark.parametrize(
    "text", ["*a* <b>" * MAX_TEXT_LENGTH, f"[a]: /{'b' * 1900}\n\n*a* <b>{'[a]' * 1000}"], ids=["text", "html"]
)
def test_what_is_too_long_is_shown_as_it_was_written(text: str) -> None:
    rendered = render(text)
    assert rendered.text == text
    assert "*a* &lt;b&gt;" in rendered.html


@pytest.mark.medium
def test_only_those_who_render_import_the_parser() -> None:
    heavy = "{'markdown_it', 'pygments', 'emoji'} & set(sys.modules)"
    code = f"import sys; from postroom.processors.markdown import render; print({heavy})"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


def test_missing_libraries_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    assert check_libraries() == []
    monkeypatch.setitem(sys.modules, "emoji", None)
    monkeypatch.delitem(sys.modules, "postroom.processors.markdown.parser", raising=False)
    monkeypatch.delitem(sys.modules, "postroom.processors.markdown.emoji_codes", raising=False)
    (warning,) = check_libraries()
    assert (warning.id, warning.hint) == (
        "postroom.W011",
        "pip install 'postroom[markdown]' on each machine that renders messages.",
    )
    with pytest.raises(ImproperlyConfigured, match=r"pip install 'postroom\[markdown\]'"):
        render("hello")
