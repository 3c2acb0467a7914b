"""A Grafana dashboard of the metrics of ``postroom metrics``."""

import hashlib
import json
from string import ascii_uppercase
from typing import Any, Final, NamedTuple

from .plan import DeploymentPlan

_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_QUEUE_LEGEND: Final = "{{queue}}"
_HEIGHT: Final = 8
_WIDTH: Final = 24  # of Grafana's grid
_COLUMNS: Final = 3


class ChartQuery(NamedTuple):
    """A PromQL expression, and the template of its legend."""

    expression: str
    legend: str = _QUEUE_LEGEND


class GrafanaChart(NamedTuple):
    title: str
    unit: str
    queries: list[ChartQuery]


def render_dashboard(plan: DeploymentPlan) -> str:
    """Returns the dashboard as JSON. The user chooses the data source and the queues at its top."""
    job_label = f'job="{plan.name}"'
    panels = [_problems_panel(job_label)]
    for index, chart in enumerate(_charts(plan, job_label)):
        panels.append(_chart_panel(chart, index))
    queue_variable = {
        "type": "query",
        "name": "queue",
        "datasource": _SOURCE,
        "query": f"label_values(postroom_ready_events{{{job_label}}}, queue)",
        "refresh": 2,  # whenever the time range changes
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }
    dashboard = {
        "uid": f"postroom-{hashlib.sha256(plan.name.encode()).hexdigest()[:12]}",
        "title": plan.name,
        "tags": ["postroom"],
        "schemaVersion": 39,
        "refresh": "1m",
        "time": {"from": "now-6h", "to": "now"},
        "graphTooltip": 1,  # all charts share the crosshair
        "templating": {"list": [{"type": "datasource", "name": "datasource", "query": "prometheus"}, queue_variable]},
        "panels": [{"id": number, "datasource": _SOURCE, **panel} for number, panel in enumerate(panels, 1)],
    }
    return json.dumps(dashboard, indent=2)


def _chart_panel(chart: GrafanaChart, index: int) -> dict[str, Any]:
    """Returns the panel of a chart. The charts fill the rows below the table of problems."""
    row, column = divmod(index, _COLUMNS)
    width = _WIDTH // _COLUMNS
    targets = [
        {"refId": letter, "expr": query.expression, "legendFormat": query.legend}
        for letter, query in zip(ascii_uppercase, chart.queries, strict=False)
    ]
    return {
        "type": "timeseries",
        "title": chart.title,
        "gridPos": {"x": column * width, "y": (row + 1) * _HEIGHT, "w": width, "h": _HEIGHT},
        "interval": "1m",  # Consumers report once a minute, and this makes $__rate_interval four minutes.
        "fieldConfig": {"defaults": {"unit": chart.unit, "min": 0}, "overrides": []},
        "options": {"tooltip": {"mode": "multi", "sort": "desc"}},
        "targets": targets,
    }


def _problems_panel(job_label: str) -> dict[str, Any]:
    expression = f"max by (queue, state, severity) (postroom_problem{{{job_label}}})"
    columns = {"excludeByName": {"Time": True, "Value": True}, "renameByName": {"queue": "subject"}}
    return {
        "type": "table",
        "title": "Problems",
        "description": "postroom doctor gives the causes, and postroom help STATE explains a state.",
        "gridPos": {"x": 0, "y": 0, "w": _WIDTH, "h": _HEIGHT},
        "targets": [{"refId": "A", "expr": expression, "instant": True, "format": "table"}],
        "transformations": [{"id": "organize", "options": columns}],
    }


def _charts(plan: DeploymentPlan, job_label: str) -> list[GrafanaChart]:
    queue_labels = f'{job_label},queue=~"$queue"'

    def gauge(name: str, legend: str = _QUEUE_LEGEND, by: str = "queue", labels: str = queue_labels) -> ChartQuery:
        return ChartQuery(f"max by ({by}) (postroom_{name}{{{labels}}})", legend)

    def rate(name: str, by: str = "queue", extra_labels: str = "") -> str:
        return f"sum by ({by}) (rate(postroom_{name}{{{queue_labels}{extra_labels}}}[$__rate_interval]))"

    def quantiles(name: str) -> list[ChartQuery]:
        buckets = rate(f"{name}_bucket", "queue, le")
        return [
            ChartQuery(f"histogram_quantile({percentile / 100}, {buckets})", f"{_QUEUE_LEGEND} p{percentile}")
            for percentile in (50, 95)
        ]

    failure_rate = rate("attempts_total", extra_labels=',outcome=~"failed|buried"')
    deaths = f"sum by (queue) (increase(postroom_executors_died_total{{{queue_labels}}}[$__rate_interval]))"
    exporter_up = ChartQuery(f"max(up{{{job_label}}})", "exporter")
    charts = [
        GrafanaChart("Ready jobs", "short", [gauge("ready_events")]),
        GrafanaChart(
            "Succeeded jobs", "ops", [ChartQuery(rate("attempts_total", extra_labels=',outcome="consumed"'))]
        ),
        GrafanaChart(
            "Share of attempts that fail", "percentunit", [ChartQuery(f"{failure_rate} / {rate('attempts_total')}")]
        ),
        GrafanaChart("Run time", "s", quantiles("consume_seconds")),
        GrafanaChart("Waiting time", "s", quantiles("wait_seconds")),
        GrafanaChart("Time to drain the backlog", "s", [gauge("clear_seconds")]),
        GrafanaChart("Dead letters", "short", [gauge("dead_letters")]),
        GrafanaChart("Jobs that workers hold", "short", [gauge("in_hand_events")]),
        GrafanaChart("Longest running job", "s", [gauge("longest_running_seconds")]),
        GrafanaChart("Delayed jobs", "short", [gauge("delayed_events")]),
        GrafanaChart("Waiting flows", "short", [gauge("waiting_flows")]),
        GrafanaChart("Workers", "short", [gauge("consumers")]),
        GrafanaChart("Executors that died", "short", [ChartQuery(deaths)]),
        GrafanaChart(
            "Reachable", "bool_yes_no", [exporter_up, gauge("broker_up", legend="broker", by="job", labels=job_label)]
        ),
    ]
    if plan.outbox:
        oldest_age = gauge("outbox_oldest_age_seconds", legend="{{database}}", by="database", labels=job_label)
        charts.append(GrafanaChart("Oldest job in the outbox", "s", [oldest_age]))
    return charts
