"""The scrape job and the alerting rules of Prometheus, with the exporter's unit and a dashboard."""

from postroom.base.policy.checks import CheckState
from postroom.base.state_table import STATES
from postroom.operate.health.service_checks import OUTBOX_BOUNDS

from . import grafana
from .plan import DeploymentPlan
from .systemd import command_line, render_service

_NO_PROBLEMS = (CheckState.FINE, CheckState.STARTING, CheckState.OLD_FILE)
_WITH_OWN_RULES = (CheckState.NO_BROKER, CheckState.OUTBOX_LATE, CheckState.NO_RELAY)


def render(plan: DeploymentPlan) -> str:
    """Returns the scrape job, the alerts, a systemd unit for ``postroom metrics``, and a dashboard for Grafana."""
    selector = f'{{job="{plan.name}"}}'
    no_broker = STATES[CheckState.NO_BROKER].summary
    alerts = [
        _render_alert("NoMetrics", f"up{selector} == 0", "postroom metrics is not responding.", "no-metrics"),
        _render_alert("NoBroker", f"postroom_broker_up{selector} == 0", no_broker, "no-broker"),
    ]
    for state, row in STATES.items():
        if state in (*_NO_PROBLEMS, *_WITH_OWN_RULES):
            continue
        name = state.value.title().replace("-", "")
        expression = f'postroom_problem{{job="{plan.name}",state="{state.value}"}} == 1'
        alerts.append(
            _render_alert(name, expression, f"{{{{ $labels.queue }}}}: {row.summary}", state.value, severity="")
        )
    expression = f"increase(postroom_executors_died_total{selector}[10m]) > 3"
    summary = "{{ $labels.queue }}: The worker's processes keep crashing."
    alerts.append(_render_alert("Crashes", expression, summary, "not-consuming"))
    if plan.outbox:
        expression = f"postroom_outbox_oldest_age_seconds{selector} > {OUTBOX_BOUNDS[1]:g}"
        summary = "{{ $labels.database }}: " + STATES[CheckState.OUTBOX_LATE].summary
        alerts.append(_render_alert("OutboxLate", expression, summary, "outbox-late"))
        expression = f"postroom_relays{selector} == 0"
        summary = "{{ $labels.database }}: " + STATES[CheckState.NO_RELAY].summary
        alerts.append(_render_alert("NoRelay", expression, summary, "no-relay"))
    command = command_line(plan.postroom_command("metrics", "--serve"))
    unit = render_service(plan, "metrics", "the numbers for Prometheus", command)
    return f"""\
# Postroom's numbers and alerts, printed by `postroom deploy prometheus`. A new queue changes nothing here.
# Each file follows its name. To install and load them:
#   … postroom deploy prometheus{plan.deploy_flags} | sudo awk '/^# file: /{{file=$3; next}} file{{print > file}}'
#   sudo systemctl daemon-reload && sudo systemctl enable --now {plan.name}-metrics
# In /etc/prometheus/prometheus.yml, name the first one under scrape_config_files and the second one under rule_files.
# Then reload Prometheus. Before 2.43 it has no scrape_config_files: copy the job into scrape_configs.
# In Grafana, import the last file: Dashboards, New, Import.

# file: /etc/prometheus/{plan.name}.scrape.yml
scrape_configs:
  - job_name: {plan.name}
    scrape_interval: 30s
    static_configs:
      - targets: ["127.0.0.1:8009"]

# file: /etc/prometheus/{plan.name}.rules.yml
groups:
  - name: {plan.name}
    rules:
{"".join(alerts)}{unit}
# file: /etc/prometheus/{plan.name}.grafana.json
{grafana.render_dashboard(plan)}
"""


def _render_alert(name: str, expression: str, summary: str, topic: str, severity: str = "critical") -> str:
    """Returns an alerting rule as YAML. Its runbook is ``postroom help`` with ``topic``. Pass an empty ``severity``
    if the expression's result already has that label."""
    labels = f"        labels:\n          severity: {severity}\n" if severity else ""
    return f"""\
      - alert: Postroom{name}
        expr: {expression}
        for: 2m
{labels}        annotations:
          summary: "{summary}"
          runbook: postroom help {topic}
"""
