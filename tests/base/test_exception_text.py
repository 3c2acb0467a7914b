"""A job's traceback reads as Python would print it, however often its frames have failed before."""

import traceback

import pytest

from postroom.base.exception_text import handler_traceback


def divide(first: int, second: int) -> float:
    return 1 / first + 1 / second


def fail_with_cause(first: int, second: int) -> None:
    try:
        divide(first, second)
    except ZeroDivisionError as error:
        raise ValueError(f"no ratio of {first} and {second}") from error


@pytest.mark.parametrize("function", [divide, fail_with_cause])
def test_each_failure_in_a_line_is_underlined_at_its_own_place(function):
    texts = []
    for arguments in [(0, 1), (1, 0), (0, 1)]:
        with pytest.raises((ZeroDivisionError, ValueError)) as raised:
            function(*arguments)
        texts.append(handler_traceback(raised.value))
        assert texts[-1] == "".join(traceback.format_exception(raised.value))
    assert texts[0] == texts[2] != texts[1]


def test_a_changed_file_is_shown_with_its_new_source(tmp_path):
    path = tmp_path / "jobs.py"
    for source in ("raise KeyError(1)\n", "raise KeyError(2)\n\n"):
        path.write_text(source)
        with pytest.raises(KeyError) as raised:
            exec(compile(source, path, "exec"))
        assert source.strip() in handler_traceback(raised.value)
