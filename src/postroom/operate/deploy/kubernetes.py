"""The manifests of Kubernetes: a Deployment for each program, and a scaler for each consumer."""

import math
import os
import sys
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from postroom.base.system.endpoint import ALL_INTERFACES
from postroom.core.queues import registry
from postroom.core.queues.options import DEFAULT_TIMEOUT
from postroom.core.runtime.runtime import broker, settings
from postroom.errors import SettingsError
from postroom.operate.health.backlog import (
    SHARED_CONSUMER,
    kubernetes_label,
    queues_by_consumer,
    queues_by_group_consumer,
)

from . import keda
from .manifest import Manifest, as_yaml, build_manifest
from .plan import STOP_MARGIN, DeploymentPlan

HEALTH_PORT: Final = 8080
METRICS_PORT: Final = 8009
LIVE_PORT: Final = 8001
MAIL_PORT: Final = 8024
SECRETS_FOLDER: Final = "/run/secrets/postroom"
SECRETS_KEY: Final = "secrets"
WORKER_LIMITS: Final = {"cpu": "2", "memory": "2Gi"}  # without them, it would size itself for the whole node

NAME_LABEL: Final = "app.kubernetes.io/name"
PART_LABEL: Final = "postroom/part"
"""Says which output an object belongs to: ``main``, or ``group-NAME`` for that of ``--group``. An update prunes only
its own part. The label must stay out of a Deployment's selector, which Kubernetes does not allow to change."""
COMMON_PART: Final = "common"  # Every output has this part.
PRUNED_KINDS: Final = ("apps/v1/Deployment", "core/v1/Service", f"{keda.API}/ScaledObject")


def render(plan: DeploymentPlan, image: str | None, namespace: str | None, variables: list[str]) -> str:
    """Returns all manifests. ``namespace`` is that of Kubernetes, and ``variables`` must be in the Secret. Raises
    SettingsError if the broker is a file."""
    if broker().file is not None:
        raise SettingsError(
            "the broker is a SQLite file, which pods on several nodes cannot share, and by which KEDA cannot scale."
            " Name the broker of production with --broker postgresql://… or amqp://…. To keep SQLite, run"
            " `postroom worker` as a second container in your application's only pod, with the file's"
            " folder on a local volume"
        )
    if namespace is None and not keda.asks_database():
        namespace = "default"  # KEDA runs elsewhere, so the exporter's address must name it
    if plan.pool and not any(flag.startswith("--processes=") for flag in plan.pool):
        # A pod has no CPU limit, so the pool would get a process for each core of the node.
        plan = structs.replace(plan, pool=["--processes=1", *plan.pool])
    renderer = ManifestRenderer(
        _adapt_to_image(plan), image or kubernetes_label(plan.name.removeprefix("postroom-")), namespace, variables
    )
    documents = [renderer.render_header()]
    if plan.group is None:
        consumers = queues_by_consumer(plan.excluded)
    else:
        consumers = queues_by_group_consumer([plan.group])
    for name, queues in consumers.items():
        documents += renderer.render_consumer(name, queues)
    if plan.group is None:
        documents += renderer.render_auxiliary_services()
    if keda.asks_database():
        documents.append(renderer.render_authentication())
    return "---\n".join(documents)


def _adapt_to_image(plan: DeploymentPlan) -> DeploymentPlan:
    """Returns the plan with the image's Python, and with paths relative to the image's working directory."""

    def adapt_path(word: str) -> str:
        if word == sys.executable:
            return "python"
        if Path(word).is_relative_to(plan.directory):
            return str(Path(word).relative_to(plan.directory))
        return word

    environment = dict(plan.environment)
    entries = map(adapt_path, environment.pop("PYTHONPATH", "").split(os.pathsep))
    path = [entry for entry in entries if entry and not Path(entry).is_absolute()]
    if path:
        environment["PYTHONPATH"] = ":".join(path)
    command = [adapt_path(word) for word in plan.command]
    mail_server = [adapt_path(word) for word in plan.mail_server]
    return structs.replace(plan, command=command, mail_server=mail_server, environment=environment)


class ManifestRenderer:
    """Makes the manifests of one application. ``name`` is that of its Secret, and begins all other names."""

    def __init__(self, plan: DeploymentPlan, image: str, namespace: str | None, variables: list[str]) -> None:
        self._namespace = namespace
        self.name = kubernetes_label(plan.name)
        self._plan = plan
        self._image = image
        self._part = "main" if plan.group is None else kubernetes_label(f"group-{plan.group}")
        app_settings = settings()
        self._has_secrets_file = app_settings.secrets is not None
        self._secret_variables = [
            f"POSTROOM_{name.upper()}"
            for name in ("broker", "management", "history", "encryption_keys", "live_secret", "alerts")
            if app_settings.sources[name].startswith(("flag", "environment"))
        ]
        self._secret_variables += [name for name in dict.fromkeys(variables) if name not in self._secret_variables]

    def render_header(self) -> str:
        keys = dict.fromkeys(self._secret_variables, "the value that this variable has in production")
        if self._has_secrets_file:
            keys[SECRETS_KEY] = "the content of the file that the setting secrets names"
        if keda.asks_database():
            keys[keda.CONNECTION_KEY] = "the database's URL with its password, and a host that KEDA's pod can resolve"
        key_lines = "".join(f"#   {key}: {description}\n" for key, description in keys.items())
        selector = f"{NAME_LABEL}={self.name},{PART_LABEL} in ({self._part},{COMMON_PART})"
        allowlist = " ".join(f"--prune-allowlist={kind}" for kind in PRUNED_KINDS)
        apply = f"kubectl apply -f - --prune -l '{selector}' {allowlist}"
        return f"""\
# Postroom's programs, printed by `postroom deploy kubernetes`. Print it again after adding a queue.
# To install or update them: … postroom deploy kubernetes{self._plan.deploy_flags} | {apply}
# That also deletes the Deployments, Services and scalers with these labels that are no longer printed.
# The image needs `python` on its PATH, and the project as its working directory. The scalers need KEDA.
# First create the Secret {self.name}. Its keys become environment variables, so add your application's too.
# Give it the values without their quotes, which kubectl's --from-env-file would keep.
{key_lines}"""

    def render_consumer(self, name: str, queues: list[str]) -> list[str]:
        """Returns the Deployment and the scaler of a consumer, as YAML. ``name`` and ``queues`` are an item of
        ``queues_by_consumer``."""
        plan = self._plan
        is_shared = name == SHARED_CONSUMER or plan.group is not None
        if is_shared:
            command = plan.consumer_command(plan.group or "--shared")
            pool_flags = plan.pool
        else:
            command = plan.consumer_command(f"--queue={queues[0]}")
            pool_flags = []
        command.append(f"--health={ALL_INTERFACES}:{HEALTH_PORT}")
        deployment = self._build_deployment(name, command, HEALTH_PORT, "/healthz", ready_path="/readyz")
        del deployment["spec"]["replicas"]  # or each apply would undo the scaler's work
        comment = self._grace_comment(queues)
        if not pool_flags:
            (container,) = deployment["spec"]["template"]["spec"]["containers"]
            container["resources"]["limits"] = dict(WORKER_LIMITS)
            comment += "# The worker sizes itself within the container's limits.\n"
        backlog_url = f"http://{self._object_name('metrics')}.{self._namespace}.svc:{METRICS_PORT}/backlog"
        target = keda.replica_capacity(queues, pool_flags)
        scaler = keda.build_scaler(
            self._object_name(name), secret=self.name, consumer=name, queues=queues, target=target, url=backlog_url
        )
        return [
            comment + self._as_yaml(deployment, self._part),
            keda.min_replicas_comment(queues) + self._as_yaml(scaler, self._part),
        ]

    def render_auxiliary_services(self) -> list[str]:
        """Returns the manifests of the exporter, and of the servers that the application needs."""
        plan = self._plan
        exporter = plan.postroom_command("metrics", f"--serve={ALL_INTERFACES}:{METRICS_PORT}", *plan.exclude_flags)
        manifests = [
            self._build_deployment("metrics", exporter, METRICS_PORT),
            self._build_service("metrics", METRICS_PORT),
        ]
        if plan.live:
            live = plan.postroom_command("live", f"--listen={ALL_INTERFACES}:{LIVE_PORT}")
            manifests.append(self._build_deployment("live", live, LIVE_PORT, ready_path="/live/health"))
            manifests.append(self._build_service("live", LIVE_PORT))
        if plan.mail_server:
            manifests.append(
                self._build_deployment("mail", [*plan.mail_server, f"{ALL_INTERFACES}:{MAIL_PORT}"], MAIL_PORT)
            )
            manifests.append(self._build_service("mail", MAIL_PORT))
        return [self._as_yaml(manifest, self._part) for manifest in manifests]

    def render_authentication(self) -> str:
        return self._as_yaml(keda.build_authentication(self.name), COMMON_PART)

    def _as_yaml(self, manifest: Manifest, part: str) -> str:
        """Adds the labels that the update selects, because kubectl skips an object that lacks them."""
        metadata = manifest["metadata"]
        metadata["labels"] = {**metadata.get("labels", {}), NAME_LABEL: self.name, PART_LABEL: part}
        if self._namespace is not None:
            metadata["namespace"] = self._namespace
        return as_yaml(manifest)

    def _grace_comment(self, queues: list[str]) -> str:
        grace = self._plan.grace
        assignments = registry.assignments()
        threshold = max(grace, DEFAULT_TIMEOUT)
        slow_queues = [name for name in queues if (assignments[name].options.timeout or math.inf) > threshold]
        comment = f"# At shutdown, running jobs get {grace:g} s, and the pod {STOP_MARGIN} s more.\n"
        if slow_queues:
            names = ", ".join(slow_queues)
            comment += f"# The jobs of {names} may need longer, and would start again: see --grace.\n"
        return comment

    def _object_name(self, program: str) -> str:
        return kubernetes_label(f"{self.name}-{program}")

    def _labels(self, program: str) -> dict[str, str]:
        return {NAME_LABEL: self.name, "app.kubernetes.io/component": program}

    def _build_deployment(
        self, program: str, command: list[str], port: int, liveness_path: str = "", ready_path: str = ""
    ) -> Manifest:
        """Returns a Deployment with one replica that runs ``command``. Its liveness probe requests
        ``liveness_path``, or only connects if there is none. Its readiness probe requests ``ready_path``, or does the
        same."""
        liveness = _probe(port, liveness_path)
        readiness = _probe(port, ready_path or liveness_path)
        container: dict[str, Any] = {
            "name": "postroom",
            "image": self._image,
            "command": [_escape_dollars(word) for word in command],
            "envFrom": [{"secretRef": {"name": self.name}}],
            "env": self._environment(),
            "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
            "securityContext": {"allowPrivilegeEscalation": False},
            "ports": [{"containerPort": port}],
            "startupProbe": {**liveness, "periodSeconds": 2, "timeoutSeconds": 5, "failureThreshold": 150},
            "livenessProbe": {**liveness, "periodSeconds": 10, "timeoutSeconds": 5, "failureThreshold": 6},
            "readinessProbe": {**readiness, "periodSeconds": 10, "timeoutSeconds": 5},
        }
        pod: dict[str, Any] = {
            "terminationGracePeriodSeconds": self._plan.stop_timeout,
            "shareProcessNamespace": True,  # the pod's first process then reaps what handlers leave behind
            "enableServiceLinks": False,  # their variables would begin with POSTROOM_, like settings
            "containers": [container],
        }
        if self._has_secrets_file:
            container["volumeMounts"] = [{"name": "secrets", "mountPath": SECRETS_FOLDER, "readOnly": True}]
            secret = {"secretName": self.name, "items": [{"key": SECRETS_KEY, "path": SECRETS_KEY}]}
            pod["volumes"] = [{"name": "secrets", "secret": secret}]
        labels = self._labels(program)
        template = {"metadata": {"labels": labels}, "spec": pod}
        spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
        return build_manifest("apps/v1", "Deployment", self._object_name(program), spec, labels)

    def _environment(self) -> list[dict[str, Any]]:
        values = {name: value for name, value in self._plan.environment.items() if name not in self._secret_variables}
        if self._has_secrets_file:
            values["POSTROOM_SECRETS"] = f"{SECRETS_FOLDER}/{SECRETS_KEY}"
        variables: list[dict[str, Any]] = []
        for name, value in values.items():
            variables.append({"name": name, "value": _escape_dollars(value)})
        # These are named although envFrom has them, so that a pod without them does not start on other settings.
        for name in self._secret_variables:
            variables.append({"name": name, "valueFrom": {"secretKeyRef": {"name": self.name, "key": name}}})
        return variables

    def _build_service(self, program: str, port: int) -> Manifest:
        labels = self._labels(program)
        spec = {"selector": labels, "ports": [{"name": program, "port": port}]}
        return build_manifest("v1", "Service", self._object_name(program), spec, labels)


def _probe(port: int, path: str) -> dict[str, Any]:
    if path:
        return {"httpGet": {"path": path, "port": port}}
    return {"tcpSocket": {"port": port}}


def _escape_dollars(value: str) -> str:
    """Escapes dollar signs, because Kubernetes replaces ``$(NAME)`` in commands and variables."""
    return value.replace("$", "$$")
