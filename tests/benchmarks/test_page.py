"""The README's chart shows the figures of the page on performance."""

import shutil
from pathlib import Path

import pytest

from benchmarks import page


def test_the_chart_agrees_with_the_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    committed = page.CHART.read_text("utf-8")
    monkeypatch.setattr(page, "PAGES", [Path(shutil.copy(path, tmp_path)) for path in page.PAGES])
    monkeypatch.setattr(page, "CHART", tmp_path / "chart.svg")
    page.write("everyday", {})
    assert page.CHART.read_text("utf-8") == committed

    page.write("everyday", {"plain": {"postroom": {"p95_ms": 123456}}})
    assert page.read("everyday")["the 95th percentile of the waits: Postroom"] == "123,456 ms"
    assert ">123,456 ms<" in page.CHART.read_text("utf-8")


def test_the_page_has_a_row_for_each_label() -> None:
    """A row whose label is unknown would be dropped when its table is renewed."""
    for case, rows in page.ROWS.items():
        assert page.read(case).keys() == rows.keys()
