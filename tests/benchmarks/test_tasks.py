"""The benchmark of Django's tasks in its short form, without the peers. The long one: ``make bench CASE=tasks``."""

from pathlib import Path

import pytest

from benchmarks import page


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.usefixtures("postgres_installed")
@pytest.mark.parametrize(("row", "label"), [("enqueue", "an enqueue"), ("empty", "empty tasks")])
def test_a_measured_row_reaches_the_page(
    row: str, label: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from benchmarks.speed import tasks  # It declares a queue.

    monkeypatch.setattr(page, "PAGES", [tmp_path / "figures.md"])
    page.PAGES[0].write_text("<!-- bench tasks -->\n")
    page.write("tasks", tasks.run(short=True, row=row, peers=[]).figures)
    assert f"{label}: Postroom" in page.read("tasks")
