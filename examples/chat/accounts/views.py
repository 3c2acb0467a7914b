"""Signing up, confirming, signing in."""

from django.conf import settings
from django.contrib import messages
from django.contrib.auth import login
from django.contrib.auth.hashers import make_password
from django.contrib.auth.views import LoginView
from django.core.mail import send_mail
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.template.loader import render_to_string
from django.urls import reverse
from django.views.decorators.http import require_GET

from accounts import forms, tokens
from accounts.models import User
from accounts.once import once


@once
def sign_up(request: HttpRequest) -> HttpResponse:
    form = forms.SignUp(request.POST or None)
    if request.method == "POST" and form.is_valid():
        with transaction.atomic():
            user = _signed_up(**form.cleaned_data)
            # Part of the transaction: a sign-up that is rolled back gets no mail, and every other one does, even if
            # the broker is unavailable.
            _mail_link(user)
        return redirect("sign-up-sent")
    return render(request, "accounts/sign_up.html", {"form": form})


def _signed_up(name: str, email: str, password: str) -> User:
    """Creates the user. If the address is not confirmed yet, a new sign-up replaces the old one."""
    user = User.objects.filter(email=email).first() or User(email=email)
    hashed = make_password(password)  # in any case: it takes long, which would show who has an account
    if not user.confirmed:
        user.name, user.password = name, hashed
        user.save()
    return user


def _mail_link(user: User) -> None:
    """The web page must not show who has an account, but this mail may."""
    if user.confirmed:
        subject, template, page = "You already have an account", "mail/known.txt", reverse("sign-in")
    else:
        subject, template = "Confirm your address", "mail/confirm.txt"
        page = reverse("confirm", args=[tokens.make(user)])
    text = render_to_string(template, {"user": user, "link": settings.CHAT_URL + page})
    send_mail(subject, text, None, [user.email])


@require_GET
def sign_up_sent(request: HttpRequest) -> HttpResponse:
    return render(request, "accounts/sign_up_sent.html")


@once
def confirm(request: HttpRequest, token: str) -> HttpResponse:
    # Mail scanners open links, so a GET must not change anything. Only a POST confirms.
    user = tokens.user_of(token)
    if user is None:
        return render(request, "accounts/bad_link.html", {"kind": "confirmation"}, status=410)
    if user.confirmed:
        messages.info(request, "Your address is confirmed. Sign in with your password.")
        return redirect("sign-in")
    form = forms.Confirm(request.POST or None)
    if request.method == "POST" and form.is_valid():
        if user.check_password(form.cleaned_data["password"]):
            user.confirmed = True
            user.save(update_fields=["confirmed"])
            login(request, user)
            messages.success(request, "Your address is confirmed. Welcome!")
            return redirect("home")
        form.add_error("password", "This is not the password of your sign-up.")
    return render(request, "accounts/confirm.html", {"form": form, "email": user.email})


class SignIn(LoginView):
    template_name = "accounts/sign_in.html"
    redirect_authenticated_user = True
