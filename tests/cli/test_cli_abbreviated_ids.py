"""Commands accept the beginning of an id, but never take one job's id for the beginning of another's."""

import pytest

from postroom import Bury, job, queue_figures
from postroom.cli.main import main

pytestmark = pytest.mark.usefixtures("own_registry")

COMMANDS = (["cancel"], ["retry"], ["dead", "drop"])


@pytest.fixture(params=[None, "reminders"], ids=["own queue", "shared queue"])
def remind(request, postroom):
    @job(queue=request.param)
    def remind(is_wanted: bool) -> None:
        if not is_wanted:
            raise Bury("not wanted")

    return remind


def bury_and_delay(postroom, remind, job_id):
    remind.with_options(job_id=job_id).enqueue(False)
    postroom.drain(raises=False)
    remind.with_options(job_id=job_id, delay=60).enqueue(True)


def delayed_and_dead(remind):
    figures = queue_figures()[remind.queue.name]
    return figures.delayed, figures.dead


def test_the_id_of_a_finished_job_abbreviates_no_other(postroom, remind):
    remind.with_options(job_id="ann").enqueue(True)
    bury_and_delay(postroom, remind, "anna")
    for command in COMMANDS:
        assert main([*command, remind.queue.name, "ann"]) == 1
    assert delayed_and_dead(remind) == (1, 1)


def test_the_number_at_the_end_of_an_id_is_not_abbreviated(postroom, remind):
    bury_and_delay(postroom, remind, "user-12")
    for command in (*COMMANDS, ["job"]):
        assert main([*command, remind.queue.name, "user-1"]) == 1
    assert delayed_and_dead(remind) == (1, 1)


@pytest.mark.parametrize("typed", ["user-12", "user-"])
def test_another_beginning_is_enough(postroom, remind, typed):
    bury_and_delay(postroom, remind, "user-12")
    assert main(["dead", "drop", remind.queue.name, typed]) == 0
    assert main(["cancel", remind.queue.name, typed]) == 0
    assert delayed_and_dead(remind) == (0, 0)


@pytest.mark.parametrize("command", [*COMMANDS, ["job"]], ids=" ".join)
def test_every_command_refuses_an_ambiguous_beginning_in_the_same_words(postroom, remind, command, capsys):
    for job_id in ("anna", "anton"):
        remind.with_options(job_id=job_id).enqueue(False)
    postroom.drain(raises=False)
    first, second = (remind.with_options(job_id=job_id, delay=60).enqueue(True) for job_id in ("anna", "anton"))
    queue = remind.queue.name
    assert main([*command, queue, "an"]) == 1
    refusal = f"several jobs begin with 'an', {first!r} of {queue} and {second!r} of {queue} among them"
    assert refusal in capsys.readouterr().err
    assert delayed_and_dead(remind) == (2, 2)


def test_a_chosen_id_is_not_ambiguous(remind, capsys):
    shorter = remind.with_options(job_id="pr-7").enqueue(True)
    remind.with_options(job_id="pr-70").enqueue(True)
    assert main(["job", "pr-7"]) == 0
    assert capsys.readouterr().out.splitlines()[0].split() == ["id", shorter]
