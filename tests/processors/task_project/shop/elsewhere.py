from .tasks import if_supported, task


@task
def notify(): ...


@task(**if_supported(limit=1))
def archive(): ...
