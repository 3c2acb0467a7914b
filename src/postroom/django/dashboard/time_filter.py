"""``?since`` and ``?until``, which select jobs by time."""

from functools import wraps
from typing import Any, Final

from django.http import HttpRequest, HttpResponseBase

from postroom.django.permission import View
from postroom.operate.events.time_range import InvalidTimeRange, parse_time_range

from .page import render_page

BOUNDS: Final = ("since", "until")


def with_time_range(view: View) -> View:
    """Passes the request's ``time_range`` to a view. If that is invalid, the view is not called, and the answer is a
    form to correct it, with status 400."""

    @wraps(view)
    def run_view(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
        bounds = get_bounds(request)
        try:
            time_range = parse_time_range(bounds["since"] or None, bounds["until"] or None)
        except InvalidTimeRange as error:
            other_parameters = [(name, text) for name, text in request.GET.items() if name not in BOUNDS]
            problems = dict.fromkeys(BOUNDS, "") | (_find_problems(bounds) or {"until": str(error)})
            context = {"problems": problems, "bounds": bounds, "other_parameters": other_parameters}
            return render_page(request, "invalid_time", "Check the time", context, status=400)
        return view(request, time_range=time_range, **arguments)

    return run_view


def _find_problems(bounds: dict[str, str]) -> dict[str, str]:
    """Returns why each bound that is invalid by itself is so."""
    problems = {}
    for name, text in bounds.items():
        try:
            parse_time_range(**{name: text or None})
        except InvalidTimeRange as error:
            problems[name] = str(error)
    return problems


def get_bounds(request: HttpRequest) -> dict[str, str]:
    """Returns both bounds as the user has typed them. A missing one is empty."""
    return {name: request.GET.get(name, "").strip() for name in BOUNDS}
