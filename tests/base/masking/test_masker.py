"""A secret is found however a library has encoded it, and the text around it stays."""

import json
from urllib.parse import quote, quote_plus

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from requests.utils import requote_uri

from postroom.base.masking import MASK
from postroom.base.masking.masker import Masker, forms_of

ENCODINGS = {
    "plain": str,
    "path": quote,
    "query": quote_plus,
    "every byte": lambda text: "".join(f"%{byte:02x}" for byte in text.encode()),
    "twice": lambda text: quote_plus(quote_plus(text)),
    "repr": lambda text: repr(text)[1:-1],
    "bytes": lambda text: repr(text.encode())[2:-1],
    "JSON": lambda text: json.dumps(text)[1:-1],
    "JSON in a query": lambda text: quote_plus(json.dumps(text)[1:-1]),
    "repr of JSON": lambda text: repr(json.dumps(text)[1:-1])[1:-1],
}


def masker_of(*secrets):
    return Masker(form for secret in secrets for form in forms_of(secret))


@pytest.mark.parametrize("encoding", ENCODINGS)
@settings(derandomize=True, max_examples=40)
@given(middle=st.text(st.sampled_from("aF2 +%/:@&='\"\\\n\t\x00\x1bä€😀")))
def test_an_encoded_secret_is_masked(encoding, middle):
    secret = f"key{middle}end"
    text = f"GET /ü%20\\n?a={ENCODINGS[encoding](secret)}&b=%2F"
    assert masker_of(secret).text(text) == f"GET /ü%20\\n?a={MASK}&b=%2F"


@pytest.mark.parametrize(
    ("secrets", "text", "expected"),
    [
        (["a%41 b/c"], requote_uri("/bot/a%41 b/c/send"), "/bot/*/send"),
        (["blue-tea", "teapot-7"], "blue-teapot-7!", "*!"),
        (["teapot\n"], "'teapot' is wrong", "'*' is wrong"),
        (["first line\nsecond line"], "| first line\n| second line", "| *\n| *"),
        ([b"\xff\x00key"], repr(b"\xff\x00key"), "b'*'"),
        (["blue-teapot-7-green-kettle"], "'blue-t...ttle' is wrong", "'*...*' is wrong"),
        (["blue teapot/7-green-kettle"], "key=blue+teapot%2F7-gr", "key=*"),
        (["blue-teapot-7-green-kettle"], "a blue-tea kettle", "a blue-tea kettle"),
        (["1234"], "pin1234", "pin*"),
        (["e"], "the letter e", "the letter *"),
        (["", " "], "nothing to hide", "nothing to hide"),
    ],
)
def test_unusual_secrets(secrets, text, expected):
    assert masker_of(*secrets).text(text) == expected.replace("*", MASK)


def test_data_that_contains_itself_is_masked():
    data = {"teapot": (1234, 7, None), "error": KeyError("teapot")}
    data["left"] = data["right"] = data
    masked = {MASK: (MASK, 7, None), "error": f"'{MASK}'", "left": MASK, "right": MASK}
    assert masker_of("teapot", "1234").data(data) == masked
