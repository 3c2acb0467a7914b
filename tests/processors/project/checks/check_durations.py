"""The processors' settings take any duration in place of their days or seconds."""

import re
from datetime import timedelta
from importlib import import_module
from pathlib import Path

import pytest
from django.core.exceptions import ImproperlyConfigured

import postroom
from postroom.processors.slow_queries import measure

RETENTIONS = [
    ("activity", "ACTIVITY_KEPT", 2),
    ("errors", "ERRORS_KEPT", 2),
    ("inbound_mail", "INBOUND_MAIL_BOUNCES_KEPT", 2),
    ("email", "EMAIL_QUEUE_KEEP", 172_800),
    ("push", "PUSH_KEEP_DEVICES", 172_800),
]


@pytest.mark.parametrize(("processor", "name", "two_days"), RETENTIONS)
def test_a_duration_expires_the_same_rows_as_a_number(settings, processor, name, two_days):
    def cutoff(retention):
        setattr(settings, name, retention)
        rows = next(import_module(f"postroom.processors.{processor}.keep").expired())
        moment = rows.query.where.children[0].rhs
        return moment if isinstance(moment, float) else moment.timestamp()

    assert cutoff(timedelta(days=2)) == pytest.approx(cutoff(two_days), abs=600)
    assert cutoff(timedelta(days=3)) == pytest.approx(cutoff(two_days) - 86_400, abs=600)
    assert cutoff("36h") == pytest.approx(cutoff(two_days) + 43_200, abs=600)
    assert cutoff(str(two_days)) == pytest.approx(cutoff(two_days), abs=600)
    with pytest.raises(ImproperlyConfigured, match=f"{name} is '2 weeks': give .* a duration such as"):
        cutoff("2 weeks")


def test_the_threshold_of_slow_queries_is_a_duration(settings):
    settings.SLOW_QUERIES_OVER = "0.5m"
    assert measure.SLOW_THRESHOLD == 30


def test_each_setting_whose_name_suggests_a_duration_is_tested():
    sources = "".join(path.read_text("utf-8") for path in Path(postroom.__file__).parent.rglob("*.py"))
    durations = set(re.findall(r'seconds_of_setting\(\s*"(\w+)"', sources))
    assert durations == {"SLOW_QUERIES_OVER", *(name for _, name, _ in RETENTIONS)}
    others = re.findall(r'getattr\(\s*settings, "(\w+)"', sources)
    assert "EMAIL_QUEUE_RATE" in others
    assert [name for name in others if re.search(r"KEEP|KEPT|TIMEOUT|SECONDS|DAYS|DELAY|INTERVAL|_AGE", name)] == []
