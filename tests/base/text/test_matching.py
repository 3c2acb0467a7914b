"""Tests searching payloads and texts for a value."""

import json
import random

import pytest

from postroom.base.text.matching import Value

ORDER = {"customer": {"name": "Zoë", "id": 7}, "items": [{"name": "green tea"}], "paid": True, "note": "a=b"}


@pytest.mark.parametrize("words", [False, True])
@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("ADA@example.com", True),
        ("Ada <ada@example.com>", True),
        ("no mailbox 'ada@example.com'.", True),
        ("b'ada@example.com'", True),
        ("Write to ada@example.com.", True),
        ("/confirm?email=ada%40example.com&x=1", True),
        ("to:\\nada@example.com", True),
        ('the API said {"to": "Ada \\u003cada@example.com\\u003e"}', True),
        ("'Ada\\xa0ada@example.com'", True),
        ("/send?to=%5Bada%40example.com%5D", True),
        ("请联系ada@example.com谢谢", True),
        ("éada@example.com", False),
        ("\\u00e9ada@example.com", False),
        ("nada@example.com", False),
        ("mary.ada@example.com", False),
        ("mary-ada@example.com", False),
        ("mary_ada@example.com", False),
        ("d'ada@example.com", False),
        ("ada@example.com.au", False),
        ("ada@example.community", False),
    ],
)
def test_an_address_matches_as_a_whole(text: str, found: bool, words: bool) -> None:
    assert Value("ada@example.com", words=words).in_json(json.dumps({"to": [text]}).encode()) == found


@pytest.mark.parametrize(
    ("value", "text", "as_whole", "as_word"),
    [
        ("4711", "order 4711 failed", True, True),
        ("4711", "order-4711-mail", False, True),
        ("4711", "47110", False, False),
        ("4711", "4711.50 or 0.4711", False, False),
        ("ada", "ada@example.com", False, True),
        ("example.com", "ada@example.com", False, True),
        ("refus*", "Refused", False, True),
        ("*", "anything", False, False),
    ],
)
def test_only_a_search_finds_one_of_several_joined_words(
    value: str, text: str, as_whole: bool, as_word: bool
) -> None:
    assert (Value(value).in_text(text), Value.for_search(value).in_text(text)) == (as_whole, as_word)


@pytest.mark.parametrize(
    ("value", "found"),
    [
        ("zoë", True),
        ("7", True),
        ("customer.name=ZOË", True),
        ("customer.name=zo", False),
        ("id = 7", True),
        ("items.id=7", False),
        ("items.name=green tea", True),
        ("items.name=tea", False),
        ("paid=true", True),
        ("a=b", True),
        ('"id": 7', True),
    ],
)
def test_a_value_may_be_confined_to_a_field(value: str, found: bool) -> None:
    assert Value(value).in_json(json.dumps(ORDER).encode()) == found


def test_a_payload_that_is_not_json_is_searched_as_text() -> None:
    assert Value("x=1").in_json(b"{x=1\xff")


def test_only_the_messages_of_a_traceback_are_searched() -> None:
    traceback = 'Traceback:\n  File "shop.py", line 4711, in pay\n    pay(4712)\nKeyError: 4713'
    assert [Value(each).in_traceback(traceback) for each in ("4711", "4712", "4713")] == [False, False, True]


class PlainValue(Value):
    """A value that tries its patterns on every text."""

    def _has_clues(self, text: str) -> bool:
        return True


@pytest.mark.parametrize("words", [False, True])
def test_the_quick_test_hides_no_match(words: bool) -> None:
    dice = random.Random(1)
    pieces = [*'iIks7 .@+*#="\n\u0130\u0131\u0307\u017f\u212a\xdf\u4e2d', "ada", "ADA", "%40", "%2B", "id=", "0.25"]
    matches = 0
    for _ in range(150):
        wanted = "".join(dice.choices(pieces, k=dice.randint(1, 3)))
        value, plain = Value(wanted, words), PlainValue(wanted, words)
        for _ in range(40):
            middle = dice.choice([wanted, wanted.upper(), wanted.replace("@", "%40"), *dice.choices(pieces, k=3)])
            text = dice.choice(pieces) + middle + dice.choice(pieces)
            body = json.dumps({"id": text}, ensure_ascii=dice.random() < 0.3).encode()
            expected = plain.in_text(text), plain.in_field("id", middle), plain.in_json(body)
            assert (value.in_text(text), value.in_field("id", middle), value.in_json(body)) == expected, (
                wanted,
                text,
            )
            matches += any(expected)
    assert matches > 1000


@pytest.mark.parametrize("text", ["\u0130lker", "\u0131lker", "il\u212aer"])
def test_letters_that_are_cases_of_ascii_letters_match_them(text: str) -> None:
    assert Value("ilker").in_text(text)


def test_a_number_is_found_although_its_json_has_no_zero() -> None:
    assert Value("0.25").in_json(b"[25e-2]")
