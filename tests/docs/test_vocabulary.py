"""The guides have one word for each thing."""

import re
from pathlib import Path

import pytest

from .pages import ROOT, name, pages, prose

DOCS = ROOT / "docs"
ABOUT_ZULIPS_API = {"queues", "zulip", "batches", "requests", "foreign-programs", "publish-from-pages"}
ABOUT_LIVE_EVENTS = {"live-pages", "live-front-ends", "nginx", "security"}
NOT_GUIDES = {"contents", "dependencies", "performance"}
GUIDES = [
    page
    for page in (ROOT / "README.md", *sorted(DOCS.rglob("*.md")))
    if "reference" not in page.relative_to(ROOT).parts
    and page.stem not in ABOUT_ZULIPS_API | ABOUT_LIVE_EVENTS | NOT_GUIDES
]
CODE_AND_LINK_TARGETS = re.compile(r"`[^`]*`|\]\(.*?\)")
OTHER_EVENTS = re.compile(r"(?i)\bevent\s+loop|\b(?:live|server-sent|Celery's)\s+events?")


@pytest.mark.parametrize("page", GUIDES, ids=name)
def test_a_guide_does_not_call_a_job_an_event(page: Path) -> None:
    text = OTHER_EVENTS.sub("", CODE_AND_LINK_TARGETS.sub("", prose(page)))
    assert re.findall(r"(?i).*\bevents?\b.*", text) == []


def test_the_examples_read_the_phase_of_a_status() -> None:
    for page in pages():
        if page.is_relative_to(DOCS):
            assert not re.search(r"\bstatus(?:\([^)]*\))?\.(?:state|outcome)\b", page.read_text("utf-8")), name(page)
