"""Payload types that are built from pydantic models, in a queue and in its worker's annotation."""

from functools import singledispatch
from typing import Annotated, Literal, TypeAliasType

import pydantic
import pytest

from postroom import Queue, Worker, assign_queue, queue_json_publish


class Cat(pydantic.BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(pydantic.BaseModel):
    kind: Literal["dog"] = "dog"


Pet = Annotated[Cat | Dog, pydantic.Field(discriminator="kind")]


@pytest.mark.parametrize("declared_by", ["queue and function", "function", "queue and class"])
@pytest.mark.parametrize(
    ("kind", "payloads"),
    [
        (Cat | None, [Cat(), None]),
        (list[Cat], [[Cat(), Cat()], []]),
        (dict[str, Cat | Dog], [{"a": Dog(), "b": Cat()}]),
        (Pet, [Dog(), Cat()]),
        (list[Pet] | None, [[Dog(), Cat()], None]),
        (TypeAliasType("Animal", Pet), [Dog(), Cat()]),
    ],
    ids=["optional", "list", "dict", "discriminated", "nested", "alias"],
)
def test_payloads_arrive_as_models(postroom, declared_by, kind, payloads):
    arrived = []

    def function(payload: kind):
        arrived.append(payload)

    class Class(Worker[kind]):
        def consume(self, event):
            arrived.append(event)

    queue = "pets" if declared_by == "function" else Queue("pets", kind)
    assign_queue(queue)(Class if declared_by.endswith("class") else function)
    for payload in payloads:
        queue_json_publish(queue, payload)
    postroom.drain()
    assert arrived == payloads


def test_singledispatch_chooses_a_function_for_each_type(postroom):
    pets = Queue("pets", Pet)
    fed = []

    @assign_queue(pets)
    @singledispatch
    def feed(pet: Pet) -> None:
        fed.append("anything")

    @feed.register
    def feed_dog(pet: Dog) -> None:
        fed.append("a bone")

    queue_json_publish(pets, Cat())
    queue_json_publish(pets, Dog())
    postroom.drain()
    assert fed == ["anything", "a bone"]
