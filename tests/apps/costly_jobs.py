"""Jobs whose rates count the tokens of their calls."""

import time

from postroom import Queue, Retry, current_job, job

from .acts import note

TOKENS_PER_SECOND = 1000


def work(tokens, customer=0, seconds=0.0):
    note("begin", n=tokens, customer=customer)
    time.sleep(seconds)


@job(cost="tokens", cost_rate="10000/10s")
def only_tokens(tokens: float = 500, seconds: float = 0.0) -> None:
    work(tokens, seconds=seconds)


@job(rate="500/m", cost="tokens", cost_rate="60000/m")
def both(tokens: int, seconds: float = 0.0) -> None:
    work(tokens, seconds=seconds)


@job(cost="tokens", cost_rate="10000/10s", limit_by="customer")
def by_customer(tokens: int, customer: int) -> None:
    work(tokens, customer)


@job(cost="tokens", cost_rate="10000/10s", order_by="customer")
def ordered(tokens: int, customer: int) -> None:
    work(tokens, customer)


@job(cost="tokens", cost_rate="10000/10s")
def retried(tokens: int) -> None:
    work(tokens)
    if current_job().attempt < 3:
        raise Retry(after=0, max_attempts=5)


@job(cost="tokens", cost_rate="10000/10s", every="1s", concurrency=2)
def scheduled(tokens: int = 3000) -> None:
    work(tokens)


@job(cost="tokens", cost_rate="1000000/d")
def daily(tokens: int) -> None:
    work(tokens)


@job(cost=lambda arguments: 1000 // arguments["divisor"], cost_rate="10000/10s", max_attempts=2, backoff=0)
def divided(divisor: int) -> None:
    work(divisor)


model = Queue("model", cost_rate="10000/10s")


@job(queue=model, cost="tokens")
async def complete(tokens: int) -> None:
    work(tokens)


@job(queue=model, cost=lambda arguments: len(arguments["text"]))
async def embed(text: str) -> None:
    work(len(text))
