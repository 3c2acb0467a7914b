"""Ordinary code of an application, and a job that times it."""

import copy
import time

from django.template import Context, Engine

from postroom import job

ARTICLES = [{"id": number, "sizes": ["S", "M"]} for number in range(300)]
LISTING = Engine().from_string("{% for article in articles %}{{ article.sizes.0 }}{% endfor %}")
WORK = {
    "deepcopy": lambda: copy.deepcopy(ARTICLES),
    "template": lambda: LISTING.render(Context({"articles": ARTICLES})),
}


@job(keep_results=60)
def time_work(name: str) -> float:
    """Returns the least CPU time of 30 calls."""
    seconds = []
    for _ in range(30):
        began = time.thread_time()
        WORK[name]()
        seconds.append(time.thread_time() - began)
    return min(seconds)
