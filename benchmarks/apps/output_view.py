"""Readers of the streaming view in the manual. ``python -m benchmarks.apps.output_view READERS`` prints the largest
number of connections that the application and Postroom have had to PostgreSQL at once."""

import asyncio
import json
import os
import sys
from pathlib import Path
from types import ModuleType

import httpx
from sqlalchemy import create_engine, event

from benchmarks.apps.saas import stream
from testbed.descriptors import open_files
from testbed.scene import ROOT

SECONDS = 3
RATE = 10


def load_view(url: str):
    """Imports the manual's view, and the models from its check. The job is a slower one, and the application's pool
    has one connection, so a reader that held it would stop all others."""
    jobs = sys.modules["jobs"] = ModuleType("jobs")
    jobs.answer = stream
    for name, folder in (("shop", "tests/docs/checks"), ("web", "docs/how-to")):
        page = Path(ROOT, folder, "output.md").read_text()
        module = sys.modules[name] = ModuleType(name)
        exec(page.partition(f"```python\n# {name}.py\n")[2].partition("```")[0], vars(module))
        if name == "shop":
            address = url.replace("postgresql:", "postgresql+psycopg:")
            module.engine = create_engine(address, pool_size=1, max_overflow=0)
            module.Base.metadata.create_all(module.engine)
    return sys.modules["shop"], sys.modules["web"]


async def read(readers: int) -> dict[str, int]:
    others = _sockets()  # those of the event loop
    url = os.environ["POSTROOM_BROKER"]
    shop, web = load_view(url)
    ids = [f"{readers}-{number}" for number in range(min(readers, 5))]
    with web.Session(shop.engine) as session, session.begin():
        session.add_all(shop.Answer(id=answer_id, owner=shop.current_user()) for answer_id in ids)
    checked = []
    event.listen(shop.engine, "checkin", lambda *_: checked.append(True))
    unstarted = list(ids)
    connections = 0
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web.app), base_url="http://shop") as client:
        requests = asyncio.gather(*(client.get(f"/answers/{ids[number % len(ids)]}") for number in range(readers)))
        while not requests.done():
            await asyncio.wait([requests], timeout=0.05)
            while unstarted and len(checked) >= readers:  # All readers are streaming before any job can end.
                await stream.with_options(job_id=unstarted.pop()).aenqueue(SECONDS, RATE)
            connections = max(connections, _sockets() - others)
        responses = await requests
    complete = sum(response.text.count("event: output") == SECONDS * RATE for response in responses)
    return {"connections": connections, "incomplete": readers - complete}


def _sockets() -> int:
    return sum(file.startswith("socket:") for file in open_files(os.getpid()))


if __name__ == "__main__":
    print(json.dumps(asyncio.run(read(int(sys.argv[1])))))
