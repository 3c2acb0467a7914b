"""Numbers, times and rows that numpy and pandas compute."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import attrs
import numpy
import pandas
from pydantic import BaseModel

from soaks.apps.values.sample import Sample


@dataclass
class Score:
    mean: float


@dataclass
class Series:
    points: list[float]


@dataclass
class Tick:
    at: datetime


@attrs.define
class Weight:
    grams: float


class Sale(BaseModel):
    city: str
    price: float
    at: datetime


class Report(BaseModel):
    figures: dict[str, Any]


def sales() -> pandas.DataFrame:
    days = pandas.date_range("2030-01-01", periods=3, tz="UTC")
    return pandas.DataFrame({"city": ["Oslo", "Rome", "Oslo"], "price": [1.5, 2.25, 4.0], "at": days})


NANOSECONDS = pandas.Timestamp("2030-01-01 12:00:00.123456789Z")
SAMPLES = [
    Sample("numpy_float", float, lambda: numpy.mean([1, 2])),
    Sample("numpy_float_in_dataclass", Score, lambda: Score(numpy.mean([1, 2]))),
    Sample("numpy_whole_float_in_dataclass", Score, lambda: Score(numpy.mean([1, 3]))),
    Sample("numpy_floats_in_dataclass", Series, lambda: Series(list(numpy.linspace(0, 1, 4)))),
    Sample("numpy_float_in_attrs", Weight, lambda: Weight(numpy.std([1, 2, 4]))),
    Sample("numpy_float_in_model", Report, lambda: Report(figures={"mean": numpy.mean([1, 2])})),
    Sample("numpy_float_in_dict", dict[str, float], lambda: {"mean": numpy.mean([1, 2])}),
    Sample("numpy_integer", int, lambda: numpy.sum([1, 2])),
    Sample("numpy_texts", list[str], lambda: list(numpy.unique(["b", "a", "b"]))),
    Sample("numpy_array", list[float], lambda: numpy.linspace(0, 1, 4)),
    Sample("numpy_matrix_as_list", list[list[float]], lambda: numpy.eye(2).tolist()),
    Sample("pandas_mean_in_dataclass", Score, lambda: Score(sales().price.mean())),
    Sample("pandas_timestamp", datetime, lambda: sales()["at"].max()),
    Sample("pandas_timestamp_in_dataclass", Tick, lambda: Tick(sales()["at"].max())),
    Sample("pandas_nanoseconds", datetime, lambda: NANOSECONDS),
    Sample("pandas_nanoseconds_in_dataclass", Tick, lambda: Tick(NANOSECONDS)),
    Sample("pandas_nanoseconds_in_model", Sale, lambda: Sale(city="Oslo", price=1.5, at=NANOSECONDS)),
    Sample("pandas_duration", timedelta, lambda: sales()["at"].diff().max()),
    Sample("pandas_records", list[dict], lambda: sales().to_dict("records")),
    Sample("pandas_models", list[Sale], lambda: [Sale(**row) for row in sales().to_dict("records")]),
    Sample("pandas_groups", dict[str, float], lambda: dict(sales().groupby("city").price.sum())),
    Sample("pandas_description", dict, lambda: sales().price.describe().to_dict()),
    Sample("pandas_gaps", list[float | None], lambda: sales().price.diff().tolist()),
    Sample("pandas_tuples", list[tuple[int, float]], lambda: list(sales()[["price"]].itertuples())),
]
