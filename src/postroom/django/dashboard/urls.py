"""``path("queues/", include("postroom.django.dashboard.urls"))``"""

from django.urls import path

from postroom.django import scripts

from . import audit, consumers, dead_pages, event, flows, overview, queues, schedules, search, waiting

app_name = "postroom"
urlpatterns = [
    path("", overview.overview, name="queues"),
    path("consumers/", consumers.consumers, name="consumers"),
    path("flows/", flows.of_all_queues, name="all_flows"),
    path("schedules/", schedules.listed, name="schedules"),
    path("schedules/<path:queue>/", schedules.run_now, name="run_schedule"),
    path("queue/<path:queue>/waiting/", waiting.waiting, name="waiting"),
    path("queue/<path:queue>/flows/", flows.listed, name="flows"),
    path("queue/<path:queue>/flow/", flows.one, name="flow"),
    path("queue/<path:queue>/", queues.queue, name="queue"),
    path("finished/", search.finished, name="finished"),
    path("search/", search.results, name="search"),
    path("search/<slug:name>/", search.action, name="action"),
    path("event/<path:queue>/", event.event, name="event"),
    path("audit/", audit.changes, name="audit"),
    path("dead/", dead_pages.dead_letters, name="dead"),
    path("dead/<path:queue>/<slug:error>/", dead_pages.error, name="error"),
    path("scripts/<str:name>", scripts.serve, name="script"),
]
