"""Rows of SQLModel, new and loaded from a database in memory."""

from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

from sqlmodel import Field, Session, SQLModel, create_engine, select

from soaks.apps.values.sample import Sample


class HeroBase(SQLModel):
    name: str


class Hero(HeroBase, table=True):
    id: int | None = Field(default=None, primary_key=True)


class HeroPublic(HeroBase):
    id: int


class Heroes(SQLModel):
    data: list[HeroBase]


class BillBase(SQLModel):
    total: Decimal = Field(decimal_places=2, max_digits=8)
    due: date


class Bill(BillBase, table=True):
    id: UUID = Field(primary_key=True)


class BillPublic(BillBase):
    id: UUID


def new_bill() -> Bill:
    return Bill(id=UUID(int=1), total=Decimal("1.50"), due=date(2030, 1, 1))


def load(*columns: Any) -> Any:
    engine = create_engine("sqlite://")
    SQLModel.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all([Hero(name="Ada"), new_bill()])
        session.commit()
        row = session.exec(select(*columns)).one()
    engine.dispose()
    return row


SAMPLES = [
    Sample("sqlmodel_new_row", Hero, lambda: Hero(name="Ada")),
    Sample("sqlmodel_loaded_row", Hero, lambda: load(Hero)),
    Sample("sqlmodel_new_row_with_date", Bill, new_bill),
    Sample("sqlmodel_loaded_rows_with_date", list[Bill], lambda: [load(Bill)]),
    Sample("sqlmodel_public", BillPublic, lambda: BillPublic.model_validate(load(Bill))),
    Sample("sqlmodel_row_for_public", HeroPublic, lambda: load(Hero)),
    Sample("sqlmodel_row_for_public_or_none", HeroPublic | None, lambda: load(Hero)),
    Sample("sqlmodel_rows_for_public", list[BillPublic], lambda: [load(Bill)]),
    Sample("sqlmodel_row_for_base", BillBase, lambda: load(Bill)),
    Sample("sqlmodel_rows_for_base", list[HeroBase], lambda: [load(Hero)]),
    Sample("sqlmodel_rows_in_model", Heroes, lambda: Heroes(data=[load(Hero)])),
    Sample("sqlmodel_dump", dict[str, Any], lambda: load(Bill).model_dump()),
    Sample("sqlmodel_columns", tuple[Decimal, date], lambda: tuple(load(Bill.total, Bill.due))),
]
