"""Gives what ``postroom deploy`` prints to the schemas and to the program that it is for.

The manifests are validated against the strict schemas of Kubernetes, from the package kubernetes-validate. If the
variable KEDA_CRDS names the folder ``config/crd/bases`` of KEDA's source, the scalers are validated against its
definitions. Then a real Prometheus loads the rules and scrapes a real exporter, while consumers work and fail.

Held if all manifests are valid, every query of the dashboard returns numbers, every rule is evaluated without an
error and reads only metrics that exist, and the rules for the staged faults become active.

The row ``supervisord`` deploys releases through a symbolic link, with the printed command and beside a long job. Held
if short jobs keep starting and reach each new release, and the long job runs once, on its old code.

The row ``options`` is in ``deploy_options``.
"""

import importlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from postroom.base.wire.message import Message, new_id
from soaks.deploy_options.row import deploy_options
from testbed.linked_releases import Releases
from testbed.rabbit import free_ports
from testbed.result import Result, progress
from testbed.scene import ROOT, Scene, scene, until
from testbed.supervisord import Supervisord
from testbed.waiting import TIMEOUT, eventually

ROWS = ("options", "supervisord", "monitoring")
APP = "--app=soaks.apps.deployed"
VALIDATOR = "kubernetes-validate==1.37.0"
VERSIONS = ("1.30", "1.37")
STAGED = {"PostroomDeadLetters", "PostroomNoConsumers", "PostroomPaused", "PostroomNoRelay", "PostroomNoMetrics"}


def run(broker: str = "postgresql", short: bool = False, row: str = "") -> Result:
    """The short form validates no manifests, because that needs a download. By default all rows run, except that
    SQLite has only the row ``options``."""
    result = Result(f"deploy-{broker}")
    if row and row not in ROWS:
        raise ValueError(f"there is no row {row!r}: choose from {', '.join(ROWS)}")
    rows = ROWS
    if row:
        rows = (row,)
    elif broker == "sqlite":
        rows = ("options",)
    if "options" in rows:
        with scene(broker) as here:
            deploy_options(here, result, short=short)
    if "supervisord" in rows:
        with scene(broker) as here:
            _deploy_releases(here, result, short=short)
    if "monitoring" in rows:
        with scene(broker) as here:
            _postroom(here, "relay", "--create-tables")
            if not short:
                _validate(here, result)
            _monitor(here, result)
    return result


def _deploy_releases(here: Scene, result: Result, *, short: bool) -> None:
    site = Releases(here.folder, here.url, is_django=True, live_port=free_ports(1)[0])
    printed = site.printed("supervisor")
    (reload,) = re.findall(r"new code: supervisorctl (.*)", printed)
    waits = []
    with Supervisord(printed) as supervisord:
        site.begin_export(supervisord.log)
        try:
            _wait_for_live_server(supervisord, starts=1)
            for _ in range(1 if short else 3):
                release = site.add_release()
                supervisord.control(*reload.split())
                waits += site.mail_until(release, supervisord.log)
                _wait_for_live_server(supervisord, starts=release)
        finally:
            export = site.finish_export(supervisord.log)
        unexpected_exits = supervisord.log().count("not expected")
        if unexpected_exits:
            progress(supervisord.log())
    result.at_most("unexpected_exits", unexpected_exits, 0)
    result.note(short_jobs=len(waits))
    result.at_most("longest_wait_of_a_short_job", round(max(waits), 2), TIMEOUT if short else 5)
    result.at_least("long_job_ran_once_on_old_code", int(export == ["began 1", "ended 1"]), 1)


def _wait_for_live_server(supervisord: Supervisord, starts: int) -> None:
    """supervisord counts a program as running after three seconds, even if it cannot handle a signal yet."""
    eventually(lambda: supervisord.log().count("serving live events") == starts, supervisord.log)
    eventually(lambda: len(supervisord.pids()) == 2, supervisord.log)


def _postroom(here: Scene, *words: str) -> str:
    command = [sys.executable, "-m", "postroom", *words, APP]
    return subprocess.run(
        command, cwd=ROOT, env=here.environment(), stdout=subprocess.PIPE, text=True, check=True
    ).stdout


def _validate(here: Scene, result: Result) -> None:
    _install_validator()
    kubernetes, jsonschema = map(importlib.import_module, ("kubernetes_validate", "jsonschema"))
    definitions = _keda_schemas()
    (password := here.folder / "password").write_text("unused")
    printed = [_postroom(here, "deploy", "kubernetes")]
    os.environ["POSTROOM_SECRETS"] = str(password)  # which adds a volume
    try:
        printed.append(_postroom(here, "deploy", "kubernetes", "--threads=8", "--kubernetes-namespace=shop"))
    finally:
        del os.environ["POSTROOM_SECRETS"]
    valid, invalid, unchecked = 0, 0, 0
    for manifest in (each for text in printed for each in yaml.safe_load_all(text)):
        try:
            if not manifest["apiVersion"].startswith("keda.sh/"):
                for version in VERSIONS:
                    kubernetes.validate(manifest, version, strict=True)
            elif definitions:
                jsonschema.validate(manifest, definitions[manifest["kind"]])
            else:
                unchecked += 1
                continue
            valid += 1
        except (kubernetes.ValidationError, jsonschema.ValidationError) as error:
            progress(f"{manifest['kind']} {manifest['metadata']['name']}: {error}")
            invalid += 1
    result.note(kubernetes_versions=VERSIONS, unchecked_without_keda_crds=unchecked)
    result.at_least("valid_manifests", valid, 1)
    result.at_most("invalid_manifests", invalid, 0)


@cache
def _install_validator() -> tempfile.TemporaryDirectory[str]:
    """The cache keeps the folder until this process ends."""
    folder = tempfile.TemporaryDirectory(prefix="postroom-validator-")
    subprocess.run([sys.executable, "-m", "pip", "install", "-qq", "--target", folder.name, VALIDATOR], check=True)
    sys.path.append(folder.name)
    return folder


def _keda_schemas() -> dict[str, Any]:
    folder = os.environ.get("KEDA_CRDS")
    files = Path(folder).glob("keda.sh_*.yaml") if folder else []
    specs = [yaml.safe_load(file.read_text())["spec"] for file in files]
    return {spec["names"]["kind"]: _strict(spec["versions"][0]["schema"]["openAPIV3Schema"]) for spec in specs}


def _strict(schema: dict[str, Any]) -> dict[str, Any]:
    """Makes the schema refuse unknown fields, as kubectl does."""
    if "properties" in schema:
        properties = {name: _strict(each) for name, each in schema["properties"].items()}
        return {"additionalProperties": False, **schema, "properties": properties}
    return {**schema, "items": _strict(schema["items"])} if "items" in schema else schema


def _monitor(here: Scene, result: Result) -> None:
    # The exporter's unit must not hold the password that this broker's URL may have.
    printed = _postroom(here, "deploy", "prometheus", f"--broker=sqlite:///{here.database}")
    parts = re.findall(r"^# file: \S+?\.(\S+)\n(.*?)(?=^# file|\Z)", printed, re.M | re.S)
    files = dict(parts)
    served, port = free_ports(2)
    (rules := here.folder / "rules.yml").write_text(files["rules.yml"])
    config = yaml.safe_load(files["scrape.yml"].replace("8009", str(served)).replace("30s", "5s"))
    config |= {"global": {"evaluation_interval": "1s"}, "rule_files": [str(rules)]}
    (here.folder / "prometheus.yml").write_text(json.dumps(config))
    exporter = here.start("-m", "postroom", "metrics", APP, f"--serve={served}")
    here.start_program(
        "prometheus",
        f"--config.file={here.folder}/prometheus.yml",
        f"--storage.tsdb.path={here.folder}/prometheus",
        f"--web.listen-address=127.0.0.1:{port}",
    )

    def has_numbers(expression: str) -> bool:
        found = _ask(port, "query", query=expression).get("result", [])
        return any(math.isfinite(float(each["value"][1])) for each in found)

    _work(here)
    until(lambda: has_numbers("postroom_attempts_total"), TIMEOUT, 0.5)
    _work(here)  # a rate needs a counter that grows between two scrapes
    here.broker().pause("Video_Clips")
    queries = [
        target["expr"].replace("$queue", ".*").replace("$__rate_interval", "4m")
        for panel in json.loads(files["grafana.json"])["panels"]
        for target in panel["targets"]
    ]
    until(lambda: all(map(has_numbers, queries)), TIMEOUT, 1)
    empty = [each for each in queries if not has_numbers(each)]
    loaded = _rules(port)
    metrics = {name for rule in loaded for name in re.findall(r"\b(postroom_\w+|up)\{", rule["query"])}
    absent = [name for name in metrics if not has_numbers(name)]
    active: set[str] = set()

    def are_active(names: set[str]) -> bool:
        active.update(rule["name"] for rule in _rules(port) if rule["alerts"])
        return names <= active

    until(lambda: are_active(STAGED - {"PostroomNoMetrics"}), TIMEOUT, 1)
    exporter.terminate()
    until(lambda: are_active(STAGED), TIMEOUT, 1)
    if empty or absent or STAGED - active:
        progress(f"without data: {empty} {absent}; not active: {STAGED - active}\n{here.log()[-3000:]}")
    result.note(queries=len(queries), rules=len(loaded), active_rules=sorted(active))
    result.at_most("queries_without_data", len(empty), 0)
    result.at_most(
        "rules_not_evaluated",
        files["rules.yml"].count("- alert:") - sum(each["health"] == "ok" for each in loaded),
        0,
    )
    result.at_most("metrics_of_rules_without_data", len(absent), 0)
    result.at_most("staged_faults_without_an_alert", len(STAGED - active), 0)


def _work(here: Scene) -> None:
    """Runs a consumer for some events that succeed and fail. It reports its counts when it stops."""
    broker = here.broker()
    outcomes = [*["ok"] * 20, "fail", "bury"]
    broker.publish(
        "mails", [Message(new_id(), json.dumps(each).encode(), {}, time.time()) for each in outcomes], 0, 5
    )
    dead = broker.figures("mails").dead
    consumer = here.consumer("soaks.apps.deployed")
    if not until(lambda: broker.figures("mails").dead > dead, TIMEOUT, 0.2):
        raise RuntimeError(here.log()[-4000:])
    here.stop([consumer])
    broker.close()


def _rules(port: int) -> list[dict[str, Any]]:
    return [rule for group in _ask(port, "rules").get("groups", []) for rule in group["rules"]]


def _ask(port: int, what: str, **parameters: str) -> dict[str, Any]:
    """Returns the data of Prometheus's answer, or nothing while it starts or if it refuses the query."""
    url = f"http://127.0.0.1:{port}/api/v1/{what}?{urllib.parse.urlencode(parameters)}"
    try:
        with urllib.request.urlopen(url, timeout=TIMEOUT) as answer:
            return dict(json.load(answer)["data"])
    except OSError:
        return {}
