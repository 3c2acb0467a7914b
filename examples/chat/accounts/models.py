"""Users. They sign in with their e-mail address, after they have confirmed it."""

from typing import Any

from django.conf import settings
from django.contrib.auth.base_user import AbstractBaseUser, BaseUserManager
from django.db import models

MAIL_QUEUES = ("email", "email_bulk", "inbound_mail", "inbound_mail_parsed")


class UserManager(BaseUserManager["User"]):
    def create_user(self, email: str, name: str, password: str, **fields: Any) -> User:
        user = self.model(email=email.lower(), name=name, **fields)
        user.set_password(password)
        user.save(using=self._db)
        return user


class User(AbstractBaseUser):
    email = models.EmailField(unique=True)  # always lower case
    name = models.CharField(max_length=60)
    confirmed = models.BooleanField(default=False)
    banned = models.BooleanField(default=False)
    is_staff = models.BooleanField(default=False)
    joined = models.DateTimeField(auto_now_add=True)

    objects = UserManager()

    USERNAME_FIELD = "email"
    REQUIRED_FIELDS = ("name",)

    def __str__(self) -> str:
        return self.name

    @property
    def is_active(self) -> bool:
        """Django lets only active users sign in, and Postroom sends notifications only to them."""
        return self.confirmed and not self.banned

    @property
    def initials(self) -> str:
        words = self.name.split() or ["?"]
        return (words[0][0] + (words[-1][0] if len(words) > 1 else "")).upper()

    @property
    def hue(self) -> int:
        """The user's avatar colour: one of the eight in the style sheet."""
        return self.pk % 8


class Submission(models.Model):
    """A form that has just been sent, and the answer that it got. See once.py."""

    key = models.CharField(max_length=64, primary_key=True)
    received = models.DateTimeField(auto_now_add=True)
    user = models.ForeignKey(User, models.CASCADE, null=True)  # who was signed in afterwards
    status = models.PositiveSmallIntegerField(default=200)
    headers = models.JSONField(default=dict)
    content = models.TextField()


def operates(user: User, queue: str) -> bool:
    """Whether the user may change this queue, and enqueue jobs in it."""
    return user.is_staff


def sees_arguments(user: User, queue: str) -> bool:
    """Whether the user may see what is in this queue. Mails contain links that open other people's accounts, so staff
    see them only in development."""
    return user.is_staff and (settings.DEBUG or queue not in MAIL_QUEUES)
