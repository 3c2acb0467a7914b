"""The dashboard uses the application's database, where flows are stored if the broker is RabbitMQ."""

from pathlib import Path

import httpx
import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage
from tests.mount.conftest import Site
from tests.mount.forms import form_of

APP = "tests.mount.shop"


@pytest.mark.slow
@pytest.mark.rabbitmq
def test_a_flow_is_shown_and_notified_outside_the_transaction_of_the_login(tmp_path: Path, rabbit_vhost: str) -> None:
    stage = Stage(tmp_path, rabbit_vhost)
    try:
        site = Site(stage, "sync", flask_app=f"{APP}:app")
        (event,) = stage.publish("sales", {"order": 1})
        consumer = stage.consumer("--queue", "sales", app=APP)
        alone = stage.start("-m", "postroom", "dashboard", "--app", APP, "--listen", str(free_ports(1)[0]))
        stage.until(lambda: "token=" in stage.log(alone))
        with httpx.Client(timeout=TIMEOUT, trust_env=False) as client:
            address = client.get(stage.log(alone).strip()).url.join("/queue/sales/flows/")
            stage.until(lambda: event in client.get(address).text)
        with site.client("root") as root:
            address = f"/queues/queue/sales/flow/?id={event}"
            stage.until(lambda: 'value="notify"' in root.get(address).text)
            form = form_of(root.get(address), flow=event, do="notify", notification="paid", value='"cash"')
            assert root.post(address, data=form).status_code == 302
        stage.until(lambda: "paid with cash" in stage.log(consumer))
    finally:
        stage.end()
