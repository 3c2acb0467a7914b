"""The sites of ``sites.py`` behind real web servers."""

from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT
from tests.core.consumer.stage import Stage


class Site:
    """A site in a running web server.

    ``kind`` is ``uvicorn`` or a worker class of gunicorn. ``root`` is the path prefix that a proxy would add.
    ``app`` is the module with the jobs.
    """

    def __init__(
        self,
        stage: Stage,
        kind: str,
        root: str = "",
        flask_app: str = "tests.mount.sites:with_flask()",
        app: str = "",
    ) -> None:
        (port,) = free_ports(1)
        self.kind, self.stage, self.url = kind, stage, f"http://127.0.0.1:{port}"
        environment = {"POSTROOM_APP": app} if app else {}
        if kind == "uvicorn":
            flags = ["--factory", "tests.mount.sites:with_fastapi", "--port", str(port), "--root-path", root]
            self.process = stage.start("-m", "uvicorn", *flags, **environment)
        else:
            flags = ["-k", kind, "-b", f"127.0.0.1:{port}", "--no-control-socket", flask_app]
            self.process = stage.start("-m", "gunicorn", *flags, SCRIPT_NAME=root, **environment)
            self.url += root  # gunicorn expects it in the path, and uvicorn does not
        stage.until(self._is_serving)

    def client(self, username: str = "") -> httpx.Client:
        """Returns a client that is logged in as this user, or an anonymous one."""
        return httpx.Client(base_url=self.url, cookies={"who": username}, timeout=TIMEOUT, trust_env=False)

    def _is_serving(self) -> bool:
        try:
            with self.client() as client:
                return client.get("/queues/").status_code == 302
        except httpx.TransportError:
            return False


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder: Path = tmp_path_factory.mktemp("stage")
    own_stage = Stage(folder, f"sqlite:///{folder}/postroom.db")
    yield own_stage
    own_stage.end()


@pytest.fixture(scope="module", params=["uvicorn", "sync"])
def site(stage: Stage, request: pytest.FixtureRequest) -> Iterator[Site]:
    """Serves the FastAPI site with uvicorn, or the Flask site with gunicorn's single thread."""
    new_site = Site(stage, request.param)
    yield new_site
    stage.stop(new_site.process)
