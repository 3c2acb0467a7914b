from django.http import HttpResponse
from django.urls import path

from postroom.processors.email.views import unsubscribe_page
from shop.celery import celery_task
from shop.jobs import plain
from shop.tasks import plain_task


async def enqueue(request):
    schema = request.tenant.schema_name
    await plain.aenqueue(schema, "async view")
    await plain.with_options(outbox=False).aenqueue(schema, "async view without outbox")
    await plain_task.aenqueue(schema)
    celery_task.delay(schema)
    return HttpResponse("enqueued")


urlpatterns = [path("enqueue/", enqueue), path("unsubscribe/", unsubscribe_page)]
