"""The documentation's examples run, and behave as their pages describe."""

import re
import shutil
from pathlib import Path

import pytest
from msgspec import structs

from testbed.postgres import OWNER, Postgres
from testbed.rabbit import RabbitNode

from .pages import ROOT, Block, begins_in_django, blocks, django_project_steps, name, pages, steps
from .story import Story

HOW_TO = ROOT / "docs" / "how-to"
FOREIGN = HOW_TO / "foreign-programs.md"
RABBITMQ = HOW_TO / "rabbitmq.md"
ON_POSTGRESQL = (HOW_TO / "postgresql.md", HOW_TO / "fastapi.md", HOW_TO / "flask.md")
IN_A_BROWSER = (HOW_TO / "live-pages.md", HOW_TO / "push.md")  # test_live_page and test_push_page have them
ON_RABBITMQ = (FOREIGN, RABBITMQ, HOW_TO / "zulip.md")  # test_zulip_page has the last one
ELSEWHERE = (*ON_RABBITMQ, *IN_A_BROWSER, *ON_POSTGRESQL)
RUNNABLE = [page for page in pages() if page not in ELSEWHERE and any(block.run for block in blocks(page))]
# Sentry's SDK imports every framework that is installed, in every process. The page's project has none of these.
NOT_INSTALLED = {
    HOW_TO / "errors.md": (
        "aiohttp",
        "asyncpg",
        "celery",
        "fastapi",
        "flask",
        "httpx",
        "httpx2",
        "huey",
        "pydantic_ai",
        "sqlalchemy",
        "starlette",
    ),
}
OWN_IMPORT = re.compile(r"^(?=(?:from|import) (?:shop\b|\.))", re.MULTILINE)
LAZY_MODES = ("normal", "all")
# SQLAlchemy, Alembic and pytest fail if all their own imports are lazy.
EAGER_LIBRARIES = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: importer.partition(".")[0] in ("postroom", "shop"))
"""
TIER = {ROOT / "README.md": (), ROOT / "docs" / "tutorial.md": pytest.mark.medium}


def checks(page: Path) -> list[Block]:
    """Returns the blocks that continue a page's example, to test claims whose proof would distract its readers."""
    path = Path(__file__).parent / "checks" / page.name
    return list(blocks(path)) if page.parent == HOW_TO and path.exists() else []


@pytest.fixture(scope="module")
def django_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The new project of the Django guide, which many pages begin with."""
    folder = tmp_path_factory.mktemp("project")
    Story(folder).run(django_project_steps())
    return folder


@pytest.mark.parametrize(
    "page", [pytest.param(page, marks=TIER.get(page, pytest.mark.slow)) for page in RUNNABLE], ids=name
)
def test_what_the_page_shows_works(page: Path, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if begins_in_django(page):
        shutil.copytree(request.getfixturevalue("django_project"), tmp_path, dirs_exist_ok=True)
    for module in NOT_INSTALLED.get(page, ()):
        (tmp_path / f"{module}.py").write_text(f"raise ModuleNotFoundError(name={module!r})\n")
    Story(tmp_path).run([*blocks(page), *checks(page)])


@pytest.mark.medium
def test_the_example_of_the_primer_works(tmp_path: Path) -> None:
    example = steps(ROOT / "tools" / "primer.txt")
    assert [block.language for block in example if block.run] == ["python", "console"]
    Story(tmp_path).run(example)


@pytest.mark.rabbitmq
def test_foreign_programs_publish_and_read(tmp_path: Path, rabbit_node: RabbitNode, amqp_tools: None) -> None:
    url = rabbit_node.url
    (tmp_path / "amqp.auth").write_text("username:guest\npassword:guest\n")
    tools = f"--server 127.0.0.1 --port {rabbit_node.port} --authfile amqp.auth"
    # The page tells of pika's warning, and does not show it.
    story = Story(tmp_path, POSTROOM_BROKER=url, AMQP_URL=url, MQ=tools, PYTHONWARNINGS="ignore::DeprecationWarning")
    story.run(list(blocks(FOREIGN)))


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_first_steps_run_on_rabbitmq(tmp_path: Path, rabbit_node: RabbitNode) -> None:
    Story(tmp_path, POSTROOM_BROKER=rabbit_node.url).run(list(blocks(RABBITMQ)))


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_the_examples_of_the_readme_run_on_rabbitmq(tmp_path: Path, rabbit_vhost: str) -> None:
    sqlite_url = "sqlite:////srv/shop/postroom.db"
    examples = [
        structs.replace(block, text=block.text.replace(sqlite_url, "amqp://…"))
        for block in blocks(ROOT / "README.md")
    ]
    Story(tmp_path, POSTROOM_BROKER=rabbit_vhost).run(examples)


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("page", ON_POSTGRESQL, ids=name)
def test_the_guide_to_postgresql_runs(page: Path, tmp_path: Path, postgres_server: Postgres) -> None:
    server = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres_server.port), "PGUSER": OWNER}
    try:
        Story(tmp_path, **server).run([*blocks(page), *checks(page)])
    finally:
        postgres_server.drop("shop")


def with_lazy_imports(page: Path) -> list[Block]:
    """Returns the page's example, in which every import of its own package at the top of a module is lazy."""
    example = [*blocks(page), *checks(page)]
    lazy_example = [structs.replace(block, text=OWN_IMPORT.sub("lazy ", block.text)) for block in example]
    assert lazy_example != example
    return lazy_example


@pytest.mark.slow
@pytest.mark.parametrize("mode", LAZY_MODES)
def test_the_guide_to_django_runs_with_lazy_imports(tmp_path: Path, mode: str) -> None:
    Story(tmp_path, PYTHON_LAZY_IMPORTS=mode).run(with_lazy_imports(HOW_TO / "django.md"))


@pytest.mark.slow
@pytest.mark.postgres
@pytest.mark.parametrize("mode", LAZY_MODES)
@pytest.mark.parametrize("page", [HOW_TO / "fastapi.md", HOW_TO / "flask.md"], ids=name)
def test_the_guide_runs_with_lazy_imports(page: Path, tmp_path: Path, postgres_server: Postgres, mode: str) -> None:
    server = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres_server.port), "PGUSER": OWNER}
    (tmp_path / "sitecustomize.py").write_text(EAGER_LIBRARIES)
    try:
        Story(tmp_path, PYTHON_LAZY_IMPORTS=mode, **server).run(with_lazy_imports(page))
    finally:
        postgres_server.drop("shop")


def test_readers_see_no_flag_that_only_tests_need() -> None:
    for page in pages():
        assert not re.search(r"--verbosity 0|no:cacheprovider|sed -i\.orig", page.read_text("utf-8")), name(page)
        assert "^C\n" not in [block.text for block in blocks(page)], name(page)


@pytest.mark.parametrize("page", pages(), ids=name)
def test_blocks_are_closed_and_say_what_they_are(page: Path) -> None:
    fences = re.findall(r"^```", page.read_text("utf-8"), re.MULTILINE)
    assert len(fences) == 2 * len(list(blocks(page)))
