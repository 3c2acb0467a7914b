"""Jobs and a flow that take or return an invoice of 1,000 lines."""

from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal

import pydantic

from postroom import Run, flow, job

STEPS = 5


class LineModel(pydantic.BaseModel):
    article: str
    quantity: int
    price: Decimal
    ordered_at: datetime


@dataclass
class LineData:
    article: str
    quantity: int
    price: Decimal
    ordered_at: datetime


_ORDERED_AT = datetime(2026, 3, 1, 12, 30, 15, 250_000, tzinfo=UTC)
DATA = [LineData(f"a{number}", number, Decimal("9.90"), _ORDERED_AT) for number in range(1000)]
MODELS = [LineModel(**vars(line)) for line in DATA]


@job
def bill_models(lines: list[LineModel]) -> None:
    pass


@job
def bill_data(lines: list[LineData]) -> None:
    pass


@job
def bill_text(lines: str) -> None:
    pass


@job
def bill_number(number: int) -> None:
    pass


def load_lines() -> list[LineModel]:
    return MODELS


@flow("invoice")
def invoice(run: Run) -> None:
    for _ in range(STEPS):
        run.step(load_lines)
