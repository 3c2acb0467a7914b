"""The runner of the documentation's examples fails on a page that is wrong."""

from pathlib import Path

import pytest

from .pages import Block
from .story import Story, pattern


def run_blocks(folder: Path, *blocks: tuple[str, str]) -> None:
    Story(folder).run([Block(language, text, 1, run=True) for language, text in blocks])


def test_a_correct_page_passes(tmp_path: Path) -> None:
    run_blocks(
        tmp_path, ("python", "# hello.py\nprint('hello, world')\n"), ("console", "$ python hello.py\nhello, …\n")
    )
    run_blocks(tmp_path, ("python", "# Add to hello.py\nprint('bye')\n"), ("console", "$ python hello.py\n…\nbye\n"))
    assert "bye" in (tmp_path / "hello.py").read_text()


def test_a_line_of_a_file_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "shop.ini").write_text("url = old\nurls = other\n")
    run_blocks(tmp_path, ("ini", "# shop.ini, replace the existing line\nurl = new\n"))
    assert (tmp_path / "shop.ini").read_text() == "url = new\nurls = other\n"


@pytest.mark.parametrize(
    ("language", "text"),
    [
        ("console", "$ echo one\ntwo\n"),
        ("console", "$ echo one two\none\n"),
        ("console", "$ false\n"),
        ("console", "printed by nobody\n"),
        ("python", "raise ValueError\n"),
    ],
)
def test_a_wrong_page_fails(tmp_path: Path, language: str, text: str) -> None:
    with pytest.raises(AssertionError):
        run_blocks(tmp_path, (language, text))


def test_process_queue_that_cannot_start_fails(tmp_path: Path) -> None:
    with pytest.raises(AssertionError):
        run_blocks(tmp_path, ("console", "$ postroom process_queue --all --app nothing_here\n^C\n"))


def test_a_dash_of_dots_stands_for_anything_but_no_more() -> None:
    assert pattern("a … c") == r"a +.*? +c"
