"""Everything in docs/reference/public-interface.md exists, and the page lists all that users are told to use."""

import json
import pickle
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import postroom
from tests.public_interface import FOR_PROGRAMS, FOR_USERS, listed

ROOT = Path(__file__).resolve().parents[1]
PUBLIC = listed(FOR_USERS, FOR_PROGRAMS)

IMPORT_EVERYTHING = """
import importlib, importlib.util, json, sys
import django
from django.conf import settings
from django.core.management import get_commands
from django.template.backends.django import get_installed_libraries

public = json.load(sys.stdin)
apps = [name for name in public if name.startswith("postroom.processors.") and name.count(".") == 2]
apps = [name for name in apps if importlib.util.find_spec(name).submodule_search_locations]
contrib = [f"django.contrib.{name}" for name in ("auth", "contenttypes", "sessions")]
settings.configure(
    SECRET_KEY="x",
    INSTALLED_APPS=[*contrib, "postroom.django", "postroom.django.schedules", *apps],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
modules = {name: importlib.import_module(name) for name in public}
missing = [f"{path}.{name}" for path, module in modules.items() for name in public[path] if not hasattr(module, name)]
exported = [(path, name) for path, module in modules.items() for name in getattr(module, "__all__", ())]
unlisted = [f"{path}.{name}" for path, name in exported if name not in public[path]]
commands = [name for name, app in get_commands().items() if app.startswith("postroom")]
print(json.dumps([missing, unlisted, sorted(commands), "postroom" in get_installed_libraries()]))
"""


@pytest.mark.slow
def test_every_public_name_exists_and_every_exported_name_is_listed(tmp_path):
    public = json.dumps({module: sorted(names) for module, names in PUBLIC.items()})
    command = [sys.executable, "-c", IMPORT_EVERYTHING]
    done = subprocess.run(command, input=public, capture_output=True, text=True, cwd=tmp_path, check=False)
    assert done.returncode == 0, done.stderr
    commands = ["mail_server", "postroom", "process_queue", "purge_queue", "receive_mail", "store_source_maps"]
    assert json.loads(done.stdout) == [[], [], commands, True]


def test_every_exception_is_listed():
    classes = re.findall(r"^class (\w+)\(", (ROOT / "src/postroom/errors.py").read_text("utf-8"), re.MULTILINE)
    assert set(classes) == PUBLIC["postroom.errors"]


def test_every_entry_point_is_listed():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    for group in (project["scripts"], *project["entry-points"].values()):
        for module, _, name in (target.partition(":") for target in group.values()):
            assert {name} - {""} <= listed(FOR_PROGRAMS)[module]


@pytest.mark.parametrize("pattern", ["README.md", "docs/**/*.md", "examples/**/*.py", "src/**/migrations/*.py"])
def test_the_manual_the_examples_and_the_migrations_import_only_public_names(pattern):
    files = [file for file in ROOT.glob(pattern) if "tests" not in file.relative_to(ROOT).parts]
    assert files
    private = [
        f"{file.relative_to(ROOT)}: {module}.{name}"
        for file in files
        for module, names in re.findall(r"from (postroom[\w.]*) import (\([^)]*\)|[\w, ]+)", file.read_text("utf-8"))
        for name in (each.split()[0] for each in names.strip("()").split(",") if each.strip())
        if name not in PUBLIC.get(module, ()) and f"{module}.{name}" not in PUBLIC
    ]
    assert private == []


@pytest.mark.parametrize("name", sorted(PUBLIC["postroom.queues.signals"]))
def test_stored_results_name_an_exception_by_the_path_of_the_releases(name):
    kind = getattr(postroom, "JobCancelled" if name == "EventCancelled" else name)
    assert kind.__module__ == "postroom.queues.signals"
    assert pickle.loads(pickle.dumps(kind)) is kind
