"""The reference documents the whole public interface."""

import inspect
import pydoc
import re
from pkgutil import resolve_name
from typing import Any, TypeVar

import pytest
from msgspec import Struct

import postroom
from postroom import errors
from postroom.base.settings import SETTINGS
from postroom.base.wire import headers
from postroom.core.queues.options import HandlerOptions
from postroom.extensions.jobs.decorator import JobOptions
from postroom.extensions.jobs.enqueuer import EnqueueOptions, Enqueuer
from postroom.extensions.jobs.observer import Observer
from postroom.testing import PostroomFixture, PostroomMixin, faults
from postroom.testing.room import Room

from .pages import ROOT

REFERENCE = ROOT / "docs" / "reference"


def page(name: str) -> str:
    return (REFERENCE / f"{name}.md").read_text("utf-8")


API = sorted(f"api/{path.stem}" for path in REFERENCE.glob("api/*.md"))
TEXT = "".join(map(page, API))
TWINS = [name for name in re.findall(r"^\*\*Async:\*\* `(\w+)`", TEXT, re.MULTILINE) if name in postroom.__all__]
DOCUMENTED = re.findall(r"^<!-- docstring of (\S+) -->$", TEXT, re.MULTILINE) + [f"postroom.{name}" for name in TWINS]
INTERNAL = {"attach", "answer", "record"}
CALLED_CLASSES = (
    postroom.Queue,
    postroom.RetryRule,
    postroom.Retry,
    postroom.Bury,
    postroom.Drop,
    postroom.NeedsNewerCode,
    faults,
)
WITH_METHODS = (
    Enqueuer,
    Observer,
    Room,
    postroom.Run,
    postroom.AsyncRun,
    postroom.Event,
    postroom.Worker,
    postroom.BatchWorker,
)


def documented(function: Any, owner: object) -> set[str]:
    """Returns the names in a docstring's sections, and in those of the functions that it refers to for them. Options
    that it says are refused count too."""
    text = inspect.getdoc(function) or ""
    names = set(re.findall(r"^    \**(\w+): ", text, re.MULTILINE))
    for refused in re.findall(r"refuses\s``(\w+)``\sand\s``(\w+)``", text):
        names.update(refused)
    for like, does in re.findall(r"(?:like|those\sof)\s``([\w.]+)``|as\s``([\w.]+)``\sdoes", text):
        other = like or does
        if hasattr(owner, other):
            names |= documented(getattr(owner, other), owner)
        else:
            names |= documented(resolve_name(f"postroom:{other}"), owner)
    return names


def undocumented(function: Any, owner: object) -> set[str]:
    assert function.__doc__, f"{function} has no docstring"
    with_own_test = ["options"] if "Other Parameters:" in function.__doc__ else []
    return set(inspect.signature(function).parameters) - documented(function, owner) - {"self", *with_own_test}


@pytest.mark.parametrize("module", ["", ".alembic", ".flask", ".live", ".mount", ".sqlalchemy", ".testing", ".zulip"])
def test_every_public_name_is_in_the_reference(module: str) -> None:
    shown = [resolve_name(path) for path in DOCUMENTED]
    public = resolve_name(f"postroom{module}")
    assert not [name for name in public.__all__ if getattr(public, name) not in shown]


@pytest.mark.usefixtures("own_registry")
def test_help_describes_each_method_of_a_job_a_run_and_a_test() -> None:
    @postroom.job
    def send_invite() -> None: ...

    for owner in (send_invite, postroom.Job, postroom.Run, postroom.AsyncRun, PostroomMixin, PostroomFixture):
        for name, method in inspect.getmembers(owner, inspect.isroutine):
            if not name.startswith("_"):
                assert inspect.getdoc(method), f"{owner}.{name}"
                assert "Helper for @overload" not in pydoc.render_doc(method), f"{owner}.{name}"


@pytest.mark.parametrize("path", DOCUMENTED)
def test_every_parameter_and_field_is_documented(path: str) -> None:
    public, module = resolve_name(path), resolve_name(path.rpartition(".")[0])
    assert public.__doc__
    if isinstance(public, TypeVar):  # It has neither parameters nor fields.
        return
    if not inspect.isclass(public) or public in CALLED_CLASSES or issubclass(public, Struct):
        assert not undocumented(public, module)


@pytest.mark.parametrize("owner", WITH_METHODS)
def test_every_parameter_of_a_method_is_documented(owner: type) -> None:
    for name, method in inspect.getmembers(owner, callable):
        if not name.startswith("_") and name not in INTERNAL:
            assert not undocumented(method, owner), name


def own_descriptions(function: Any) -> dict[str, str]:
    """Returns the text of each parameter that the function's own docstring describes."""
    entries = re.findall(r"^    ([a-z_]+): (.+(?:\n        .+)*)", inspect.getdoc(function), re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in entries}


@pytest.mark.parametrize(
    ("function", "options"),
    [
        (postroom.job, {"name", "remote", *JobOptions.__optional_keys__}),
        (Enqueuer.with_options, EnqueueOptions.__optional_keys__),
    ],
    ids=["job", "with_options"],
)
def test_each_option_of_jobs_has_its_own_text_in_their_words(function: Any, options: set[str]) -> None:
    assert set(own_descriptions(function)) == options
    assert not re.findall(r"(?i)\b(?:events?|consum\w+|publish(?:e[sd]|ing)?|executors?)\b", function.__doc__)


def test_the_prose_uses_the_words_of_the_guides() -> None:
    prose = re.sub(r"```.*?```|`[^`]*`|\]\(.*?\)|<!--.*?-->", "", TEXT, flags=re.DOTALL)
    assert not re.findall(r"(?i)\b(?:consum\w+|executors?|bury|buried|(?<!signal\s)handlers?)\b", prose)


def test_a_signature_shows_no_internals() -> None:
    for signature in re.findall(r"```py\n(?:async )?\w+\((.*?)```", TEXT, re.DOTALL):
        assert not re.findall(r"=(?:[\w.]+[(\[]|[A-Z_]{2,}\b)|keep_details", signature), signature


@pytest.mark.usefixtures("own_registry")
def test_the_reference_of_job_has_the_true_defaults() -> None:
    texts = own_descriptions(postroom.job)
    queue = postroom.Queue("defaults")
    for option in ("max_attempts", "backoff", "max_crashes"):
        assert re.search(rf"The default is {getattr(queue, option):g}\b", texts[option])
    options = HandlerOptions()
    assert f"The default is {options.timeout:g} seconds." in texts["timeout"]
    for option in ("burst", "steady"):
        warning, critical = getattr(options, option)
        assert f"The default is ({warning:g}, {critical:g})." in texts[option]


def test_every_header_is_named() -> None:
    text = page("messages") + (ROOT / "ARCHITECTURE.md").read_text("utf-8")
    for constant, header in vars(headers).items():
        if constant.isupper() and isinstance(header, str) and constant != "PREFIX" and not constant.startswith("_"):
            assert f"`{header}`" in text, f"neither messages.md nor ARCHITECTURE.md names {header}"


def test_every_setting_and_its_variable_is_named() -> None:
    for setting in SETTINGS:
        assert f"`{setting}`" in page("settings")
        if setting != "programs":  # a dict: no variable can hold it
            assert f"`POSTROOM_{setting.upper()}`" in page("settings")


def test_every_error_is_in_the_reference() -> None:
    for public, value in vars(errors).items():
        if inspect.isclass(value) and issubclass(value, Exception):
            assert f"<!-- docstring of postroom.errors.{public} -->" in page("errors")


def test_every_system_check_is_named() -> None:
    source = "".join(file.read_text("utf-8") for file in (ROOT / "src").rglob("*.py"))
    ids = set(re.findall(r"postroom\.[EW]\d{3}", source))
    assert ids == set(re.findall(r"^\| `(postroom\.[EW]\d{3})` \|", page("checks"), re.MULTILINE))
    assert ids
