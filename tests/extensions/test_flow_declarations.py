"""One function may be declared as several flows."""

from postroom import Run, flow


def test_each_declaration_of_a_function_keeps_its_own_calls(own_registry, postroom):
    def ship(run: Run, order: int) -> None: ...

    ordinary = flow("ordinary_shipping")(ship)
    express = flow("express_shipping")(ship)
    ordinary.enqueue(1)
    express.enqueue(2)
    assert postroom.published("ordinary_shipping") == [1]
    assert postroom.published("express_shipping") == [2]
