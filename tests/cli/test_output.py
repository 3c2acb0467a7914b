"""What commands print: payloads, ids and errors cannot control the terminal, and messages name the right commands."""

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from postroom import cli
from postroom.base.formatting import format_duration, format_payload, format_time, truncate
from postroom.base.text.printable import json_line, safe, safe_lines
from postroom.base.wire.headers import NAME
from postroom.base.wire.message import Message
from postroom.brokers.connect import connect
from postroom.cli.supervise.output import ProgramOutput
from postroom.cli.verbs import typed
from postroom.core.runtime.runtime import override
from testbed.waiting import TIMEOUT
from tests.project import Project

NASTY = "a\x1b]0;owned\x07\x9b2J\u202eb\r\nc"


@pytest.mark.medium
def test_peek_and_dead_show_escape(local: Project) -> None:
    local.ok("publish", local.invites, json.dumps({"email": NASTY, "team": 13}), "--job-id", "mine")
    for shown in (local.on_terminal("peek", local.invites), local.on_terminal("peek", local.invites, "--json")):
        assert shown.status == 0
        _has_no_controls(shown.out)
    local.consume_until(lambda: local.broker_figures(local.invites).dead == 1)
    shown = local.on_terminal("dead", "show", local.invites, "mine")
    assert "no team \\x1b[31m13" in shown.out
    _has_no_controls(shown.out)
    _has_no_controls(local.on_terminal("dead", "list", local.invites).out)
    assert json.loads(local.ok("dead", "show", local.invites, "mine", "--json"))["payload"]["email"] == NASTY


FORGED = "2027-01-04 09:12:00 info orders 17 ok"
LINE_ENDS = ("\n", "\r", "\r\n", "\u2028", "\u2029", "\x85", "\x0b")
QUOTING = """
import logging
from postroom import Drop, Queue, assign_queue

@assign_queue(Queue("quoting", dict, max_attempts=1, search_by=["text"], keep_details=True), keep_results=60)
def work(event):
    logging.getLogger("shop").warning("got %s", event["text"])
    try:
        raise (Drop if event["drop"] else ValueError)(event["text"])
    except ValueError:
        logging.getLogger("shop").exception("failed")
        raise
"""


@pytest.mark.slow
def test_no_text_forges_a_record_or_reaches_the_terminal_through_any_command(local: Project) -> None:
    with (local.folder / "shop" / "workers.py").open("a") as file:
        file.write(QUOTING)
    text = "needle " + NASTY + "".join(end + FORGED for end in LINE_ENDS)
    strange_queue, strange_id = "queue\x1b[2J\x9b", "id\x1b[2J\n" + FORGED
    broker = connect(local.broker)
    try:  # as another program would, because Postroom refuses such names
        for queue in ("quoting", strange_queue):
            broker.declare(queue)
            for drop in (True, False):
                body = json.dumps({"text": text, "drop": drop}).encode()
                message = Message("dropped" if drop else strange_id, body, {NAME: NASTY}, time.time())
                broker.publish(queue, [message], 0.0, TIMEOUT)
    finally:
        broker.close()
    consumed = local.consume_until(lambda: local.broker_figures("quoting").dead == 1, "--queue", "quoting", "--each")
    assert all(said in consumed.err for said in ("got needle", "dropped: needle", "ValueError: needle"))
    outputs = {"process_queue": consumed.out + consumed.err}
    for words in (
        ["pause", strange_queue, "--reason", text],
        ["queues"],
        ["peek", strange_queue],
        ["dead"],
        ["dead", "list", "quoting"],
        ["dead", "show", "quoting", strange_id],
        ["search", "needle"],
        ["job", "quoting", strange_id],
        ["job", strange_queue, strange_id],
        ["check", "problems"],
        ["check", "queues"],
        ["doctor"],
        ["metrics"],
        ["flows", strange_queue],
        ["running"],
        ["retry", strange_queue, "--all"],
        ["stop", strange_queue, strange_id],
        ["cancel", strange_queue, strange_id],
        ["resume", strange_queue],
        ["erase", "needle", "--dry-run"],
        ["dead", "requeue", "quoting", "--all"],
        ["purge_queue", strange_queue, "--yes"],
        ["audit"],
    ):
        result = local.command(*words)
        assert result.status != 2 or words[0] == "check", (words, result)
        assert "Traceback" not in result.err, (words, result)
        outputs[repr(words)] = result.out + result.err
    for command, output in outputs.items():
        _has_no_controls(output)
        if "dead', 'show" not in command and "'event'" not in command:  # these are pages, and not logs
            assert not any(line.startswith(FORGED) for line in output.splitlines()), (command, output)
    assert "\\x1b[2J" in outputs["['queues']"]
    assert "needle" in outputs["['audit']"]


def test_commands_print_through_show() -> None:
    """The exceptions write escape codes of their own, or files that are not for a terminal."""
    modules = Path(cli.__file__).parent.glob("*.py")
    printing = {each.stem for each in modules if re.search(r"(?<![\w.])print\(", each.read_text())}
    assert printing == {"deploy", "doctor", "output", "queues", "sql"}


def test_run_keeps_the_colours_of_its_programs_but_no_other_controls(capsys: pytest.CaptureFixture[str]) -> None:
    ProgramOutput(["web"], as_json=False).line("web", "\x1b[31mred\x1b[0m\r\x1b[2J\u2028x\r".encode())
    assert capsys.readouterr().out == "web | \x1b[31mred\x1b[0m\\r\\x1b[2J\\u2028x\n"


def _has_no_controls(text: str) -> None:
    assert all(char.isprintable() or char == "\n" for char in text), repr(text)


def test_peek_fits_the_terminal_and_is_whole_in_json(local: Project) -> None:
    local.ok("publish", local.invites, json.dumps({"email": "x" * 500, "team": 1}))
    shown = local.on_terminal("peek", local.invites).out.splitlines()
    assert max(map(len, shown)) == 100
    assert shown[1].endswith("…")
    assert len(json.loads(local.ok("peek", local.invites, "--json"))["payload"]["email"]) == 500
    assert "x" * 500 in local.ok("peek", local.invites)


def test_output_escapes_unprintable_text_and_unknown_values() -> None:
    assert safe("ä → ok") == "ä → ok"
    assert safe("a\nb\x1b\x9b\u202e") == "a\\nb\\x1b\\x9b\\u202e"
    assert safe_lines("a\n\tb\x07") == "a\n        b\\x07"
    assert json.loads(json_line({"a": NASTY})) == {"a": NASTY}
    assert "\x9b" not in json_line({"a": NASTY})
    assert "\u202e" not in json_line({"a": NASTY})
    assert format_payload(b"\xff{") == "\\xff{"
    assert format_payload(b'{\n "a": 1.50}') == '{"a":1.50}'
    assert truncate("abcdef", 4) == "abc…"
    assert [format_duration(n) for n in (None, 0.012, 59.9, 61, 3600, 90061)] == [
        "–",  # noqa: RUF001
        "12 ms",
        "59 s",
        "1 min 1 s",
        "1 h",
        "1 d 1 h",
    ]
    assert format_time(1e300) == "–"  # noqa: RUF001


@pytest.fixture
def in_django() -> Iterator[None]:
    override(app="django")
    yield
    override(app=None)


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("see: postroom dead show q 01", "see: manage.py postroom dead show q 01"),
        ("`postroom relay`; postroom check outbox", "`manage.py postroom relay`; manage.py postroom check outbox"),
        ("manage.py postroom relay", "manage.py postroom relay"),
        ("python -m postroom relay", "python -m postroom relay"),
        ("/srv/postroom check it", "/srv/postroom check it"),
        ("the postroom behind the page", "the postroom behind the page"),
        ("elsewhere postroom relay --create-tables", "elsewhere postroom relay --create-tables"),
    ],
)
def test_advice_spells_commands_as_the_user_must_type_them(in_django: None, text: str, wanted: str) -> None:
    assert typed(text) == wanted


def test_elsewhere_and_where_settings_are_wrong_it_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    assert typed("postroom doctor") == "postroom doctor"
    monkeypatch.setenv("POSTROOM_PUBLISH_TIMEOUT", "soon")
    assert typed("postroom doctor") == "postroom doctor"
