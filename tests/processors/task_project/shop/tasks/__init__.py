from django.conf import settings
from django.tasks import task


def if_supported(**options):
    return options if settings.QUEUE_PER_TASK else {}


@task
def double(number):
    return 2 * number


@task
async def halve(number):
    return number // 2


@task(queue_name="gpu", priority=10)
def render(): ...


@task
def stream(): ...


@task(backend="shared")
def sweep(): ...


@task(**if_supported(limit=1))
def export(): ...


@task(**if_supported(dedicated=True))
def convert(): ...


@task(takes_context=True, **if_supported(order_by="customer"))
def bill(context, amount, customer=7): ...


@task(**if_supported(order_by=lambda arguments: arguments["customer"]))
def refund(amount, customer=7): ...


@task(**if_supported(cost="tokens", cost_rate="100/m"))
def translate(tokens):
    return tokens
