"""The benchmark of several workers in its short form, without Dramatiq. The long one: ``make bench CASE=fleet``."""

from pathlib import Path

import pytest

from benchmarks import page


@pytest.mark.slow
@pytest.mark.usefixtures("own_registry")
def test_every_job_runs_once_and_each_row_reaches_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks.speed import fleet  # It declares a queue.

    result = fleet.run(short=True)
    assert result.held, result.line()
    assert [result.figures[row]["sqlite"]["seconds"] > 0 for row in fleet.ROWS] == [True] * 3

    monkeypatch.setattr(page, "PAGES", [tmp_path / "figures.md"])
    page.PAGES[0].write_text("<!-- bench fleet -->\n")
    page.write("fleet", result.figures)
    assert list(page.read("fleet")) == [f"{measure}: SQLite" for measure in page.FLEET_MEASURES]
