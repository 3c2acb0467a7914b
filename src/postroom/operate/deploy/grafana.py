"""A Grafana dashboard of the metrics of ``postroom metrics``."""

import hashlib
import json
from typing import Any, Final

from .plan import Plan

_SOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}
_QUEUE: Final = "{{queue}}"
_HEIGHT: Final = 8
_WIDTH: Final = 24  # of Grafana's grid
_COLUMNS: Final = 3

Query = tuple[str, str]
"""An expression, and the template of its legend."""


def dashboard(plan: Plan) -> str:
    """Returns the dashboard as JSON. The user chooses the data source and the queues at its top."""
    job = f'job="{plan.name}"'
    panels = [_problems(job)]
    for number, (title, unit, queries) in enumerate(_charts(plan, job)):
        row, column = divmod(number, _COLUMNS)
        width = _WIDTH // _COLUMNS
        panels.append(
            {
                "type": "timeseries",
                "title": title,
                "gridPos": {"x": column * width, "y": (row + 1) * _HEIGHT, "w": width, "h": _HEIGHT},
                "interval": "1m",  # consumers report once a minute, and this makes $__rate_interval four of them
                "fieldConfig": {"defaults": {"unit": unit, "min": 0}, "overrides": []},
                "options": {"tooltip": {"mode": "multi", "sort": "desc"}},
                "targets": [
                    {"refId": chr(ord("A") + place), "expr": expression, "legendFormat": legend}
                    for place, (expression, legend) in enumerate(queries)
                ],
            }
        )
    queue = {
        "type": "query",
        "name": "queue",
        "datasource": _SOURCE,
        "query": f"label_values(postroom_ready_events{{{job}}}, queue)",
        "refresh": 2,  # whenever the time range changes
        "multi": True,
        "includeAll": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }
    whole = {
        "uid": f"postroom-{hashlib.sha256(plan.name.encode()).hexdigest()[:12]}",
        "title": plan.name,
        "tags": ["postroom"],
        "schemaVersion": 39,
        "refresh": "1m",
        "time": {"from": "now-6h", "to": "now"},
        "graphTooltip": 1,  # all charts share the crosshair
        "templating": {"list": [{"type": "datasource", "name": "datasource", "query": "prometheus"}, queue]},
        "panels": [{"id": number, "datasource": _SOURCE, **panel} for number, panel in enumerate(panels, 1)],
    }
    return json.dumps(whole, indent=2)


def _problems(job: str) -> dict[str, Any]:
    expression = f"max by (queue, state, severity) (postroom_problem{{{job}}})"
    columns = {"excludeByName": {"Time": True, "Value": True}, "renameByName": {"queue": "subject"}}
    return {
        "type": "table",
        "title": "Problems",
        "description": "postroom doctor gives the causes, and postroom help STATE explains a state.",
        "gridPos": {"x": 0, "y": 0, "w": _WIDTH, "h": _HEIGHT},
        "targets": [{"refId": "A", "expr": expression, "instant": True, "format": "table"}],
        "transformations": [{"id": "organize", "options": columns}],
    }


def _charts(plan: Plan, job: str) -> list[tuple[str, str, list[Query]]]:
    """Returns the title, the unit and the queries of each chart."""
    chosen = f'{job},queue=~"$queue"'

    def gauge(name: str, legend: str = _QUEUE, by: str = "queue", labels: str = chosen) -> Query:
        return f"max by ({by}) (postroom_{name}{{{labels}}})", legend

    def rate(name: str, by: str = "queue", more: str = "") -> str:
        return f"sum by ({by}) (rate(postroom_{name}{{{chosen}{more}}}[$__rate_interval]))"

    def quantiles(name: str) -> list[Query]:
        buckets = rate(f"{name}_bucket", "queue, le")
        return [(f"histogram_quantile({part / 100}, {buckets})", f"{_QUEUE} p{part}") for part in (50, 95)]

    failing = rate("attempts_total", more=',outcome=~"failed|buried"')
    deaths = f"sum by (queue) (increase(postroom_executors_died_total{{{chosen}}}[$__rate_interval]))"
    up = f"max(up{{{job}}})", "exporter"
    charts: list[tuple[str, str, list[Query]]] = [
        ("Ready jobs", "short", [gauge("ready_events")]),
        ("Succeeded jobs", "ops", [(rate("attempts_total", more=',outcome="consumed"'), _QUEUE)]),
        ("Share of attempts that fail", "percentunit", [(f"{failing} / {rate('attempts_total')}", _QUEUE)]),
        ("Run time", "s", quantiles("consume_seconds")),
        ("Waiting time", "s", quantiles("wait_seconds")),
        ("Time to drain the backlog", "s", [gauge("clear_seconds")]),
        ("Dead letters", "short", [gauge("dead_letters")]),
        ("Jobs that workers hold", "short", [gauge("in_hand_events")]),
        ("Longest running job", "s", [gauge("longest_running_seconds")]),
        ("Delayed jobs", "short", [gauge("delayed_events")]),
        ("Waiting flows", "short", [gauge("waiting_flows")]),
        ("Workers", "short", [gauge("consumers")]),
        ("Executors that died", "short", [(deaths, _QUEUE)]),
        ("Reachable", "bool_yes_no", [up, gauge("broker_up", "broker", "job", job)]),
    ]
    if plan.outbox:
        oldest = gauge("outbox_oldest_age_seconds", "{{database}}", "database", job)
        charts.append(("Oldest job in the outbox", "s", [oldest]))
    return charts
