"""Tests the audit log of operators' actions."""

import json
import logging
from contextlib import closing
from pathlib import Path

import pytest

from postroom.brokers.connect import connect
from postroom.operate.events import audit
from tests.project import Project


@pytest.mark.medium
def test_changes_are_recorded_and_a_pause_is_known_until_its_end(project: Project) -> None:
    project.environment["SUDO_USER"] = "grace"
    project.ok("publish", project.invites, '{"email":"ada@example.com","team":7}')
    project.ok("pause", project.invites, "--reason", "the mail server is down")
    broker = connect(project.broker)
    try:
        pause = audit.latest_pauses(broker, [project.invites, "other"])[project.invites]
        assert (pause.who, pause.via, pause.reason) == ("grace", "command", "the mail server is down")
        project.ok("resume", project.invites)
        assert audit.latest_pauses(broker, [project.invites]) == {}
        assert audit.audit_entries(broker, 9, "other") == []
    finally:
        broker.close()
    lines = project.ok("audit", project.invites, "--json")
    assert [json.loads(line)["action"] for line in lines.splitlines()] == ["publish", "pause", "resume"]
    assert "ada@" not in lines


def test_a_change_that_cannot_be_recorded_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "broken.db").write_text("This is no database. " * 100)
    broker = connect(f"sqlite:///{tmp_path}/broken.db")
    with caplog.at_level(logging.WARNING):
        audit.record_change(broker, audit.Actor("grace", "command"), "pause", "mails", "paused mails")
    broker.close()
    assert "grace has paused mails, but the audit log could not record it" in caplog.text


@pytest.mark.medium
def test_the_command_says_when_it_omits_older_changes(local: Project) -> None:
    with closing(connect(local.broker)) as broker:
        for _ in range(50):
            audit.record_change(broker, audit.Actor("grace", "command"), "pause", "mails", "paused mails")
    assert local.command("audit").err == ""
    local.ok("pause", local.invites)
    result = local.command("audit", "--json")
    assert (len(result.out.splitlines()), result.err) == (50, "there are older changes; -n N shows more\n")
    assert local.command("audit", "-n", "1").err == ""
