"""Tests which errors are grouped together."""

import pytest

from postroom.base.policy.error_groups import signature


@pytest.mark.parametrize(
    ("error", "one", "other"),
    [
        ("RuntimeError: the bank answered with HTTP status {}", 503, 402),
        ("HTTPError: {} Client Error: for url: https://bank.example/pay", 429, 402),
        ("HTTPStatusError: Client error '{}' for url", "402 Payment Required", "404 Not Found"),
        ("Refused: the bank answered {} for order 7", 503, 402),
        ("Refused: status_code={}", 503, 402),
        ("OSError: [Errno {}]", 28, 13),
        ("SMTPDataError: ({}, b'no')", 451, 550),
        ("SMTPDataError: 550 {} no", "5.7.1", "5.4.5"),
        ("the mail server refused it: {} no", "550 5.1.1", "550 5.2.1"),
        ("the mail server refused it: {} no", 550, 554),
        ("ConnectionRefusedError: [Errno 111] Connection refused: '{}'", "192.0.2.1:25", "192.0.2.1:587"),
        ("OperationalError: ({}, 'no')", 1213, 2006),
        ("CardError: {{'code': '{}'}}", "card_declined", "expired_card"),
        ("AttributeError: 'Order' object has no attribute '{}'", "total", "email"),
        ("Timeout: https://{}/orders/7", "bank.example", "post.example"),
        ("UniqueViolation: Key ({})=(ada) already exists.", "name", "email"),
        ("{}: no", "Http404", "Http500"),
    ],
)
def test_errors_with_other_codes_differ(error: str, one: object, other: object) -> None:
    assert signature(error.format(one)) != signature(error.format(other))


@pytest.mark.parametrize(
    ("error", "one", "other"),
    [
        ("RuntimeError: HTTP status 503 for order {}", 402, 503),
        ("ValueError: '{} 550 5.1.1 {}'", "ada", "bob"),
        ("SMTPDataError: 550 5.1.1 <{}@example.com>", "ada", "bob"),
        ("KeyError: {}", 402, 4711),
        ("KeyError: '{}'", "ada", "bob"),
        ("UniqueViolation: Key (name)=({}) already exists.", "ada", "bob"),
        ("ValidationError: “{}” is not a valid UUID.", "ada", "bob"),
        ("Missing: the orders {} are gone", [1], [3, 4, 5]),
        ("Missing: the products {} are gone", ["tea"], ["milk", "rice"]),
        ("Missing: the orders {} are gone", list(range(500)), list(range(10_000, 10_500))),
        ("OSError: cannot reach {}", "fe80::1", "2001:db8::ab:1"),
        ("Refused: charge {} failed", "ch_3Nx9", "ch_8Zq1k"),
        ("Refused: no mailbox {}", "ada@example.com", "bob@example.org"),
        ("Refused: can't ship to zip code {}, it's far", 10115, 80331),
        ("ValueError: got {} rows", 404, 500),
        ("Timeout: after {} s at https://bank.example/orders/{}", 1.5, 30),
        ("all {} attempts failed, the last with OSError: no", 3, 10),
    ],
)
def test_errors_with_other_ids_are_the_same(error: str, one: object, other: object) -> None:
    assert signature(error.format(one, one)) == signature(error.format(other, other))


@pytest.mark.parametrize("length", [300, 5000])
@pytest.mark.parametrize("text", ["Ada is ill. ", "Ada's ill. ", b'{"note": "ill", "paid": false}'])
def test_a_quoted_text_is_masked_although_its_end_is_cut_off(text: str | bytes, length: int) -> None:
    assert signature(f"ValueError: can't parse {text * 100!r}"[:length]) == "ValueError: can't parse …"
