"""The dashboard's URLs. Include them with ``path("queues/", include("postroom.django.dashboard.urls"))``."""

from typing import Any

from django.http import HttpRequest, HttpResponseBase
from django.urls import path
from django.utils.module_loading import import_string

from postroom.django import scripts
from postroom.django.permission import View


def _lazy_view(name: str) -> View:
    """Returns a view that imports the view ``name`` of this package at its first request. Every web process and most
    commands load the URLconf, and the pages need most of ``operate``."""
    dotted_path = f"{__package__}.{name}"

    def view(request: HttpRequest, **arguments: Any) -> HttpResponseBase:
        page: View = import_string(dotted_path)
        return page(request, **arguments)

    # Django and monitoring tools name a view by these attributes.
    view.__module__, _, view.__name__ = dotted_path.rpartition(".")
    view.__qualname__ = view.__name__
    return view


app_name = "postroom"
urlpatterns = [
    path("", _lazy_view("overview.overview"), name="queues"),
    path("consumers/", _lazy_view("consumers.consumer_list"), name="consumers"),
    path("flows/", _lazy_view("flows.flow_list"), name="all_flows"),
    path("schedules/", _lazy_view("schedules.schedule_list"), name="schedules"),
    path("schedules/<path:queue>/", _lazy_view("schedules.run_now"), name="run_schedule"),
    path("queue/<path:queue>/waiting/", _lazy_view("waiting.waiting_list"), name="waiting"),
    path("queue/<path:queue>/flows/", _lazy_view("flows.queue_flow_list"), name="flows"),
    path("queue/<path:queue>/flow/", _lazy_view("flow.flow_detail"), name="flow"),
    path("queue/<path:queue>/", _lazy_view("queues.queue_detail"), name="queue"),
    path("finished/", _lazy_view("search.attempt_list"), name="finished"),
    path("search/", _lazy_view("search.search_results"), name="search"),
    path("search/<slug:name>/", _lazy_view("search_actions.bulk_action"), name="action"),
    path("event/<path:queue>/", _lazy_view("event.event_detail"), name="event"),
    path("export/<path:queue>/", _lazy_view("export.download"), name="export"),
    path("enqueue/<path:queue>/", _lazy_view("enqueue.enqueue_form"), name="enqueue"),
    path("pause/", _lazy_view("pausing.pause_all"), name="pause_all"),
    path("audit/", _lazy_view("audit.audit_log"), name="audit"),
    path("dead/", _lazy_view("dead_letter_pages.error_list"), name="dead"),
    path("dead/<path:queue>/<slug:error>/", _lazy_view("dead_letter_pages.error_detail"), name="error"),
    path("scripts/<str:name>", scripts.serve, name="script"),
]
