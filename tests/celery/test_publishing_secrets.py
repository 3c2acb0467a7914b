"""Secret, hidden and erased arguments of Celery's tasks."""

import pytest

from testbed.waiting import eventually

from .without_redis import Site


@pytest.mark.medium
def test_an_argument_that_is_annotated_as_a_secret_is_refused(site: Site) -> None:
    site.write("""
        from pydantic import BaseModel, SecretStr

        class Account(BaseModel):
            password: SecretStr | None = None

        @app.task(bind=True)
        def sync(self, shop: str, token: SecretStr | None = None): ...

        @app.task(pydantic=True)
        def log_in(account: Account): ...
    """)
    site.client("""
        import pytest
        from postroom.errors import WrongPayload

        for call in sync.s("acme", "teapot"), sync.s("acme", token="teapot"), log_in.s({"password": "teapot"}):
            with pytest.raises(WrongPayload, match="has a secret"):
                call.delay()
        sync.delay("acme", None)
        log_in.delay({})
    """)
    assert b"teapot" not in b"".join(file.read_bytes() for file in site.folder.glob("postroom.db*") if file.is_file())


@pytest.mark.slow
def test_argsrepr_hides_the_arguments_also_after_a_retry(site: Site) -> None:
    site.write("""
        @app.task(bind=True, max_retries=1)
        def pay(self, card, code):
            assert (card, code) == ("4111-teapot", "987-teapot")
            raise self.retry(exc=KeyError("declined"), countdown=0)
    """)
    site.consume()
    site.client("""
        call = pay.s("4111-teapot", code="987-teapot")
        call.apply_async(argsrepr="(card)", kwargsrepr="(code)", task_id="one")
    """)
    eventually(lambda: "declined" in site.command("dead", "list", "celery.celery"))
    for words in (["dead", "show"], ["job"]):
        for options in ([], ["--json"]):
            shown = site.command(*words, "celery.celery", "one", *options)
            assert "(card)" in shown
            assert "teapot" not in shown


@pytest.mark.slow
def test_a_result_is_erased_by_the_arguments_of_its_task(site: Site) -> None:
    site.write("""
        @app.task
        def statement(customer_id):
            return "12 Example Street"
    """)
    site.consume()
    site.client("""
        for customer_id, task_id in (8642, "ada"), (9753, "bob"):
            statement.apply_async([customer_id], task_id=task_id).get(TIMEOUT)
    """)
    site.wait_until_empty()
    site.command("erase", "customer_id=8642", "--yes")
    assert site.client("print(app.AsyncResult('ada').state, app.AsyncResult('bob').state)") == "PENDING SUCCESS"
