from celery import Celery

app = Celery("shop", broker="postroom://", backend="postroom://")


@app.task
def celery_task(schema, place="Celery"):
    from shop.notes import note

    note(schema, place)


@app.task
async def async_celery_task(schema):
    from shop.notes import anote

    await anote(schema, "async Celery")


@app.task
def errback(request, error, traceback):
    celery_task(request.args[0], "errback")
