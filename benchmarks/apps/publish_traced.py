"""Publishes once to connect, and once more while calls are noted: see the bench ``journeys``."""

import sitecustomize  # type: ignore[import-not-found]  # the one in benchmarks/tracing

import testbed.apps.empty  # noqa: F401  # declares the queue
from postroom import queue_json_publish

queue_json_publish("nothing", {"n": 1})
sitecustomize.begin()
queue_json_publish("nothing", {"n": 2})
sitecustomize.end()
