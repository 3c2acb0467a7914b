"""A shell reads the values of a suggested command as they were given."""

import json
import random
import subprocess

import pytest

from postroom.base.text.printable import safe_record
from postroom.base.text.shell import shell_command
from postroom.cli.verbs import by_manage

PARTS = [*" '\"\\$`;&|<>()*?~#!{}=%\té\x1b\u202e", "a", "$(touch run)", "`touch run`", ";touch run;", " postroom job"]


def awkward_values(parts):
    choose = random.Random(1)
    return ["", *("".join(choose.choices(parts, k=choose.randint(1, 6))) for _ in range(200))]


def paste(shell, lines, folder):
    return subprocess.run([shell, "-c", lines], cwd=folder, capture_output=True, check=False).stdout.decode()


@pytest.mark.parametrize(("shell", "parts"), [("sh", PARTS), ("bash", [*PARTS, "\n"])])
def test_a_value_is_one_word_after_the_log_has_escaped_it(tmp_path, shell, parts):
    values = awkward_values(parts)
    commands = [safe_record(by_manage(shell_command(t"printf '%s\\0' {value}"))) for value in values]
    assert paste(shell, "\n".join(commands), tmp_path).split("\0")[:-1] == values
    assert not list(tmp_path.iterdir())


@pytest.mark.medium
def test_a_command_that_is_copied_from_a_log_in_json_runs_nothing_else(tmp_path):
    for value in awkward_values(["'", '"', "\\", ";touch run;", "$(touch run)", "a"]):
        command = shell_command(t"echo {"it's"} {value}")
        paste("sh", json.dumps(command)[1:-1], tmp_path)
        assert not list(tmp_path.iterdir()), command


@pytest.mark.parametrize(
    ("queue", "flow", "step", "arguments"),
    [
        ("orders", "order-7", "charge", "orders order-7 --rewind charge"),
        ("orders", "O'Brien", "charge#2", """orders 'O'"'"'Brien' --rewind 'charge#2'"""),
        ("orders", "-7", "-x", "orders --rewind=-x -- -7"),
        ("-orders", "7", "charge", "--rewind charge -- -orders 7"),
        (["a", "b c"], 7, "charge", "a 'b c' 7 --rewind charge"),
    ],
)
def test_the_spelling_of_a_command(queue, flow, step, arguments):
    assert shell_command(t"postroom flows {queue} {flow} --rewind {step}") == f"postroom flows {arguments}"
