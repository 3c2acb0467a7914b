"""A chord's body runs once, with the results of its header in order."""

import pytest

from testbed.waiting import eventually

from .without_redis import BROKERS, Site


@pytest.mark.slow
@pytest.mark.parametrize("site", BROKERS, indirect=True)
def test_a_chord_runs_once_if_header_tasks_end_together_and_arrive_twice(site: Site) -> None:
    site.write()
    site.client("""
        body = noted.s()
        body.freeze()
        app.backend.set_chord_size("header", 30)
        for index in reversed(range(30)):
            for _ in range(2):
                same.apply_async([index], task_id=f"t{index}", group_id="header", group_index=index, chord=body)
    """)
    site.consume("--all", "--processes", "2", "--threads", "4")
    eventually(site.notes)
    site.wait_until_empty()
    site.stop()
    assert site.notes() == [str(list(range(30)))]


@pytest.mark.medium
@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("moment", ["before_task_publish", "after_task_publish"])
def test_a_worker_is_killed_while_it_publishes_the_body(site: Site, moment: str, acks_late: bool) -> None:
    site.write(f"""
        same.acks_late = same.reject_on_worker_lost = {acks_late}

        @signals.{moment}.connect
        def die(sender, **_):
            if sender == "tasks.noted" and first_time("killed"):
                os.kill(os.getpid(), signal.SIGKILL)
    """)
    site.consume("--all", "--processes", "1")
    assert site.client("print(chord([same.s(1), same.s(2)], noted.s())().get(TIMEOUT))") == "[1, 2]"
    site.wait_until_empty()
    assert (site.folder / "killed").exists()
    assert site.notes() == ["[1, 2]"]


@pytest.mark.medium
def test_a_failed_chord_continues_when_its_dead_letter_is_requeued(site: Site) -> None:
    site.write("""
        @app.task
        def fail_once():
            if first_time("failed"):
                raise KeyError("no such customer")
            return 2
    """)
    site.consume()
    error = site.client("""
        result = chord([same.s(1), fail_once.s()], noted.s().on_error(noted.si("errback")))()
        print(repr(result.get(TIMEOUT, propagate=False, follow_parents=False)))
    """)
    assert error.startswith("ChordError")
    assert "no such customer" in error
    eventually(site.notes)
    site.wait_until_empty()
    output = site.command("dead", "requeue", "celery.celery", "--all", "--yes")
    eventually(lambda: site.notes() == ["errback", "[1, 2]"], output)


@pytest.mark.medium
@pytest.mark.parametrize("site", ["sqlite", pytest.param("rabbitmq", marks=pytest.mark.rabbitmq)], indirect=True)
def test_a_chord_fails_if_a_task_of_its_header_is_revoked(site: Site) -> None:
    site.write()
    site.client("""
        far = same.s(1).set(task_id="far", countdown=7 * 86400)
        first_of_two = chain(same.s(1).set(task_id="first"), same.s())
        for name, task in (("far", far), ("first", first_of_two)):
            chord([same.s(0), task], noted.s().on_error(noted.si(f"without {name}")))()
            app.control.revoke(name)
    """)
    site.consume("--all", "--processes", "1")
    eventually(lambda: sorted(site.notes()) == ["without far", "without first"])
    site.wait_until_empty()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("first", "values"), [("same.s(1)", "[1, 2]"), ("same.s(1) | group(same.s(), same.si(3))", "[[1, 3], 2]")]
)
def test_a_failed_chord_continues_after_its_results_have_expired(site: Site, first: str, values: str) -> None:
    site.write("""
        app.conf.result_expires = 0.001

        @app.task
        def fail_once():
            if first_time("failed"):
                raise KeyError("no such customer")
            return 2
    """)
    site.consume()
    site.client(f"chord([{first}, fail_once.s()], noted.s().on_error(noted.si('errback')))()")
    eventually(site.notes)
    site.wait_until_empty()
    output = site.command("dead", "requeue", "celery.celery", "--all", "--yes")
    eventually(lambda: site.notes() == ["errback", values], output)


@pytest.mark.medium
def test_a_chord_collects_nested_groups_and_added_tasks(site: Site) -> None:
    site.write("""
        @app.task(bind=True)
        def add_one(self):
            self.add_to_chord(same.s("added"))
            return "first"
    """)
    site.consume()
    site.client("""
        nested = chord([same.s(1), chain(same.s(2), group(same.s(), same.s()))], same.s())
        assert nested().get(TIMEOUT) == [1, [2, 2]]
        assert sorted(chord([add_one.s()], same.s())().get(TIMEOUT)) == ["added", "first"]
    """)


@pytest.mark.medium
def test_the_parts_are_counted_once_however_many_there_are(site: Site) -> None:
    site.write()
    site.client("""
        from celery.app.task import Context
        from postroom.core.runtime.runtime import broker
        table, statements = type(broker().results), []
        run = table.__call__
        table.__call__ = lambda self, statement, *rest: statements.append(statement) or run(self, statement, *rest)
        app.backend.set_chord_size("header", 50)
        for index in range(50):
            request = Context(id=f"t{index}", group="header", group_index=index, chord=same.s())
            app.backend.mark_as_done(request.id, index, request)
        assert sum("COUNT" in each for each in statements) == 1
        assert len(statements) < 5 * 50
    """)
