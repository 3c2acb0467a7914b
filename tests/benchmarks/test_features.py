"""The benchmark of features notices what it must, and its rows run. The whole: ``make bench CASE=features``."""

from dataclasses import replace

import pytest

from benchmarks import page
from benchmarks.speed import features
from benchmarks.speed.features import trial
from benchmarks.speed.features.rates import MAX_LEAD_SECONDS, longest_lead
from testbed.scene import ROOT, scene


def evenly(rate: float, *, seconds: float, after: float = 0) -> list[float]:
    return [after + number / rate for number in range(int(rate * seconds))]


@pytest.mark.parametrize(
    ("starts", "is_exceeded"),
    [
        pytest.param(evenly(500, seconds=5), False, id="exact"),
        pytest.param(evenly(300, seconds=5), False, id="slower"),
        pytest.param([0.0] * 10 + evenly(500, seconds=5, after=0.02), False, id="ten at once"),
        pytest.param(evenly(525, seconds=5), True, id="five percent faster"),
        pytest.param(evenly(100, seconds=4) + evenly(1000, seconds=1, after=4), True, id="making up for a slow time"),
    ],
)
def test_a_rate_that_is_exceeded_is_noticed(starts: list[float], is_exceeded: bool) -> None:
    assert (longest_lead(starts, 500) > MAX_LEAD_SECONDS) == is_exceeded


def test_a_job_that_never_finishes_is_reported_as_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "STALL_SECONDS", 0.05)
    with scene("sqlite") as here, pytest.raises(RuntimeError, match="1 of 10 jobs are lost"):
        trial.Trial("row", here, short=True).await_jobs(lambda: 9, 10)


def test_a_row_that_misses_its_deadline_fails_the_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(features.ROWS, "cancel", replace(features.ROWS["cancel"], deadline=0.01))
    result = features.run(row="cancel", broker="sqlite")
    assert not result.held
    assert result.figures == {"failed_rows": 1}


def test_the_readme_names_each_row() -> None:
    readme = (ROOT / "benchmarks" / "README.md").read_text("utf-8")
    section = readme.partition("\n`make bench CASE=features`")[2].partition("`make bench CASE=")[0]
    assert [name for name in features.ROWS if f"`{name}`" not in section] == []


def test_each_figure_of_the_page_has_a_row() -> None:
    for path, _ in page.ROWS["features"].values():
        name, broker, _ = path.split("/")
        assert broker in features.ROWS[name].brokers


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, row in features.ROWS.items() if "sqlite" in row.brokers])
def test_a_row_measures_its_figure(name: str) -> None:
    figures = features.run(short=True, row=name, broker="sqlite").figures
    assert figures["failed_rows"] == 0
    assert figures[name]["sqlite"]["seconds" if name == "check-deploy" else "ratio"] > 0
