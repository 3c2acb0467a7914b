"""A form that is sent twice has its effect once."""

from collections.abc import Callable
from datetime import timedelta
from functools import wraps
from typing import Any

from django.contrib.auth import login
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.utils import timezone
from django.utils.crypto import salted_hmac

from accounts.models import Submission

REMEMBERED = timedelta(minutes=1)

View = Callable[..., HttpResponse]


def once(view: View) -> View:
    """Runs a POST in a transaction. A repeated one waits for the first, and gets its answer, because the browser has
    given up on that. Django's CSRF token differs each time that a page is rendered, so people can still fill in a new
    form with the same words."""

    @wraps(view)
    def respond(request: HttpRequest, **arguments: Any) -> HttpResponse:
        if "csrfmiddlewaretoken" not in request.POST:
            return view(request, **arguments)
        Submission.objects.filter(received__lt=timezone.now() - REMEMBERED).delete()
        with transaction.atomic():
            submission, is_new = Submission.objects.get_or_create(key=_key(request))
            if not is_new:
                return _repeat(request, submission)
            response = view(request, **arguments)
            _remember(submission, request, response)
            return response

    return respond


def _key(request: HttpRequest) -> str:
    """Hashed with the secret key, because the form may contain a password."""
    sent = f"{request.user.pk} {request.path} {request.POST.urlencode()}"
    return salted_hmac("accounts.once", sent, algorithm="sha256").hexdigest()


def _remember(submission: Submission, request: HttpRequest, response: HttpResponse) -> None:
    submission.user_id = request.user.pk
    submission.status, submission.headers = response.status_code, dict(response.headers)
    submission.content = response.text
    submission.save()


def _repeat(request: HttpRequest, first: Submission) -> HttpResponse:
    if first.user is not None and not request.user.is_authenticated:
        login(request, first.user)  # as the first request did, for the same password
    return HttpResponse(first.content, status=first.status, headers=first.headers)
