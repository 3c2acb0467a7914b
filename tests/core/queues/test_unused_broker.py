"""A process that uses the default file, although the application names a broker elsewhere, says so."""

import pytest

FACTORY = """
import postroom

def create_app():
    postroom.configure(broker="sqlite:///named.db")
"""


@pytest.fixture
def shop(local):
    del local.environment["POSTROOM_BROKER"]
    return local


@pytest.mark.medium
@pytest.mark.parametrize("options", [(), ("--in-process",)])
def test_a_consumer_names_the_factory_that_has_not_run(shop, options):
    (shop.folder / "shop/__init__.py").write_text(FACTORY)
    shop.command("publish", shop.invites, '{"email": "ada@example.com", "team": 1}')
    log = shop.consume_until(lambda: shop.empty(shop.invites), *options).err
    assert log.count("THIS MAY BE THE WRONG BROKER") == 1
    assert "shop/__init__.py, line 5" in log
    assert "--app shop:create_app" in log


@pytest.mark.medium
def test_commands_name_the_module_that_only_the_web_server_imports(shop):
    (shop.folder / "shop/web.py").write_text("from postroom import configure\nconfigure(broker='sqlite:///web.db')")
    assert "shop/web.py, line 2, has not run" in shop.command("queues").err
    assert "shop/web.py, line 2, has not run" in shop.command("doctor").out
    assert "WRONG" not in shop.command("queues", "--broker", shop.broker).err


def test_other_calls_of_configure_are_no_reason_to_warn(shop):
    (shop.folder / "shop/web.py").write_text(
        "import postroom\npostroom.configure(app='shop')\nlog.configure(broker=1)"
    )
    (shop.folder / "shop/conftest.py").write_text(FACTORY)
    (shop.folder / "shop/broken.py").write_text("postroom.configure(")
    result = shop.command("queues")
    assert (result.status, "WRONG" in result.err) == (0, False)
