"""``process_queue`` from its start to its end."""

import re
import signal

import pytest

from testbed.waiting import TIMEOUT
from tests.project import Project, eventually

GOOD = '{"email":"ada@example.com","team":7}\n'
BAD = '{"email":"ada@example.com","team":13}\n'


@pytest.mark.medium
@pytest.mark.parametrize("options", [(), ("--in-process",)])
def test_process_queue_consumes_until_sigterm(project: Project, options: tuple[str, ...]) -> None:
    project.ok("publish", project.invites, stdin=GOOD * 20 + BAD)
    # The last event is buried after the others are done. An empty queue would not show that: a consumer that is
    # stopped gives back the events it has not started.
    result = project.consume_until(lambda: project.broker_figures(project.invites).dead == 1, *options)
    assert result.status == 0, result
    assert project.figures(project.invites)["ready"] == 0
    assert result.out == ""  # a line an event is for terminals


@pytest.mark.medium
def test_a_buried_event_is_a_line_on_stderr(local: Project) -> None:
    event_id = local.ok("publish", local.invites, '{"email":"x","team":13}').strip()
    result = local.consume_until(lambda: local.broker_figures(local.invites).dead == 1)
    line = next(line for line in result.err.splitlines() if " error " in line)
    assert re.match(rf"\d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d error {local.invites} {event_id} is a dead letter: ", line)
    assert "\x1b" not in result.err
    assert "\\x1b[31m13" in line


@pytest.mark.medium
def test_ctrl_c_stops_it_as_sigterm_does(local: Project) -> None:
    process = local.start("process_queue", "--all")
    try:
        eventually(lambda: local.broker_figures(local.invites).consumers == 1, process)
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=TIMEOUT)
    finally:
        process.kill()
    assert process.returncode == 0, err
    assert "Traceback" not in err
    assert err.count(f"this worker does not run {local.idle}, because it found no job or worker class") == 1
    assert "Postroom looks for them in the jobs.py" in err


@pytest.mark.slow
def test_wrong_arguments_get_an_error_with_advice(local: Project) -> None:
    unknown = local.command("process_queue", "--queue", local.invites[:-1])
    assert unknown.status == 1
    assert f"did you mean '{local.invites}'?" in unknown.err
    idle = local.command("process_queue", "--queue", local.idle)
    assert idle.status == 1
    assert f"no job or worker class was found for {local.idle}. Postroom looks for them in the jobs.py" in idle.err
    assert local.command("process_queue").status == 2
    assert local.command("process_queue", "--all", "--grace", "-1").status == 2
    memory = local.command("process_queue", "--all", "--broker", "memory://")
    assert memory.status == 1
    assert "memory:// lives in one process" in memory.err
    workers = local.folder / "shop" / "workers.py"
    workers.rename(workers.with_name("background.py"))  # no consumer looks there
    idle = local.command("process_queue", "--all")
    assert idle.status == 1
    places = "in the jobs.py or queue_processors.py of an installed Django app, or in the module"
    assert f"with @job or @assign_queue, {places}" in idle.err
    for refused in (idle, local.command("run"), local.command("deploy", "systemd")):
        assert "--app shop:create_app" in refused.err
    del local.environment["POSTROOM_APP"]
    nameless = local.command("process_queue", "--all")
    assert nameless.status == 2
    assert nameless.err == "postroom: which application? Name its module with --app MODULE or POSTROOM_APP\n"


@pytest.mark.medium
def test_the_consumer_does_not_take_the_file_of_the_bound_database(local: Project) -> None:
    file = local.folder / "empty.db"
    (local.folder / "shop" / "__init__.py").write_text(
        "import sqlalchemy, postroom.sqlalchemy\n"
        f"postroom.sqlalchemy.bind(sqlalchemy.create_engine('sqlite:///{file}'))\n"
    )
    refused = local.command("process_queue", "--all", "--broker", f"sqlite:///{file}")
    assert (refused.status, file.exists()) == (1, False)
    assert "give the broker a file of its own" in refused.err
