"""How the dashboard writes an event as a call."""

import pytest

from postroom.operate.events.calls import MAX_LENGTH, describe_call

DJANGO_TASK = b'{"task":"a.add","args":[1],"kwargs":{},"priority":0,"run_after":null}'


@pytest.mark.parametrize(
    ("queue", "name", "body", "expected"),
    [
        ("mail", "", b'{"to":"a, \\"b]","cc":[1,{"x":2}]}', 'mail(to="a, \\"b]", cc=[1, {"x": 2}])'),
        ("shared", "ping", b"{}", "ping()"),
        ("orders", "", b"7", "orders(7)"),
        ("todo", "", b'{"task":"secret","args":[]}', 'todo(task="secret", args=[])'),
        ("celery.celery", "a.add", b'{"task":"a.add","args":[1],"kwargs":{"y":2},"headers":{"i', "a.add(1, y=2)"),
        ("celery.celery", "a.add", b'{"task":"a.add","args":[1,"lo', 'a.add(1, "lo…)'),
        ("celery.celery", "a.add", b'{"task":"a.add","encoded":{"data":"gAQ="}}', "a.add(…)"),
        ("tasks", "", DJANGO_TASK, "a.add(1)"),
        ("sale.steps", "", b'{"type":"call","function":"a:pack","args":[7],"once":false}', "sale: pack(7)"),
        ("sale.signals", "", b'{"type":"timer","flow":"o-1","lease":"x"}', 'sale: timeout("o-1")'),
        ("email", "", b'{"user":7}', "email(user=7)"),
        ("raw", "", b"no JSON", "raw(no JSON)"),
    ],
)
def test_an_event_reads_like_its_call(queue, name, body, expected):
    call = describe_call(queue, name, body, with_payload=True)
    hidden = describe_call(queue, name, body, with_payload=False)
    assert f"{call.name}({call.arguments})" == expected
    assert (hidden.name, hidden.arguments) == (call.name, None)


@pytest.mark.parametrize("body", [b"{" * 9999, b"\xff\x1b" * 9999, b'{"', b"{]]", b'{"a":"' + b"\\" * 9999], ids=len)
def test_any_body_gives_one_short_line(body):
    arguments = describe_call("raw", "", body, with_payload=True).arguments
    assert arguments is not None
    assert arguments.isprintable()
    assert len(arguments) <= MAX_LENGTH
