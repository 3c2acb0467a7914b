"""Settings of the example. `run.py` creates the data folder and sets these environment variables:

CHAT_DIR: the data folder, with the database, the queues and the secret key. CHAT_URL: the web server's address, for
links in mails. CHAT_LIVE_PORT: the port of the live server. CHAT_SMTP_PORT: the port of the mail server.
CHAT_SMTP_DELAY: the seconds that it takes for each mail. CHAT_LMTP_PORT: the port where the chat receives answers.
CHAT_PUSH_AFTER and CHAT_MAIL_AFTER: see PUSH_AFTER below. CHAT_REMIND_AFTER: see REMIND_AFTER.
POSTROOM_BROKER overrides POSTROOM below.
"""

import logging
import os
import shlex
from pathlib import Path

import sentry_sdk
from django.core.management.utils import get_random_secret_key
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.logging import LoggingIntegration

from postroom.processors.errors.transport import QueueTransport

BASE_DIR = Path(__file__).resolve().parent.parent
RUN_DIR = Path(os.environ.get("CHAT_DIR", BASE_DIR / ".run"))
RUN_DIR.mkdir(exist_ok=True)  # the checks that precede most commands open the database

DEBUG = True  # the example runs only on your own machine
ALLOWED_HOSTS = ["127.0.0.1", "localhost", "[::1]"]
key_file = RUN_DIR / "secret_key"
SECRET_KEY = key_file.read_text() if key_file.exists() else get_random_secret_key()

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
    "postroom.django",
    "postroom.processors.email",
    "postroom.processors.inbound_mail",
    "postroom.processors.activity",
    "postroom.processors.presence",
    "postroom.processors.markdown",
    "postroom.processors.push",
    "postroom.processors.errors",
    "postroom.processors.slow_queries",
    "accounts",
    "teams",
    "notifications",
    "mail",
    "mistakes",
]

EMAIL_BACKEND = "postroom.processors.email.EmailBackend"  # a worker sends all mails
EMAIL_HOST = "127.0.0.1"
EMAIL_PORT = int(os.environ.get("CHAT_SMTP_PORT", "1025"))
MAIL_STORE = RUN_DIR / "mails.db"  # the mails that /mailbox/ shows
CHAT_URL = os.environ.get("CHAT_URL", "http://127.0.0.1:8000").rstrip("/")
EMAIL_UNSUBSCRIBE_URL = f"{CHAT_URL}/unsubscribe/"

# Seconds that people have to read a message. Then they get a push, and so many seconds later a mail.
PUSH_AFTER = float(os.environ.get("CHAT_PUSH_AFTER", "120"))
MAIL_AFTER = float(os.environ.get("CHAT_MAIL_AFTER", "900"))

# Seconds that people have to accept an invitation. Then they get one reminder. A real chat would wait for days.
REMIND_AFTER = float(os.environ.get("CHAT_REMIND_AFTER", "120"))

LMTP_PORT = int(os.environ.get("CHAT_LMTP_PORT", "8024"))
LIVE_PORT = int(os.environ.get("CHAT_LIVE_PORT", "8001"))

POSTROOM = {
    "BROKER": f"sqlite:///{RUN_DIR / 'queues.db'}",
    "PUBLISH_TIMEOUT": 2,  # seconds, because a user waits for the page
    # "Run again" needs a job's arguments. But they include what people write, so production keeps only the ids.
    "KEEP_DETAILS": "all" if DEBUG else "ids",
    "LIVE_AUDIENCES": "teams.live.audiences",
    "LIVE_QUEUES": "teams.live.queues",
    "LIVE_URL": f":{LIVE_PORT}/live/",
    "PROGRAMS": {  # what `manage.py postroom run` starts beside the worker
        "web": ["python", "manage.py", "runserver", "--skip-checks", CHAT_URL.partition("//")[2]],
        "mails": (
            f"python -m mail.catcher {shlex.quote(str(MAIL_STORE))} --port {EMAIL_PORT}"
            f" --delay {os.environ.get('CHAT_SMTP_DELAY', '0')}"
        ),
        "answers": f"python manage.py mail_server 127.0.0.1:{LMTP_PORT}",
    },
}

# Errors are shown at /errors/: those of Python processes, and with the key those of browsers.
ERRORS_KEY = "chat"
ERRORS_URL = f"{CHAT_URL}/errors/"
ERRORS_MAIL_TO = ["admin@example.com"]
sentry_sdk.init(
    transport=QueueTransport(),
    integrations=[DjangoIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,  # which imports every library that it knows and finds
    in_app_exclude=["postroom"],  # it is not in site-packages here
)

# All queues are shown at /queues/ to staff, who may also see arguments, enqueue jobs and repair what has failed.
DASHBOARD_PAYLOADS_VISIBLE_TO = "accounts.models.sees_arguments"
DASHBOARD_CHANGED_BY = DASHBOARD_ENQUEUED_BY = "accounts.models.operates"

PRESENCE_AUDIENCES = "teams.live.who_sees"

INBOUND_MAIL = {"teams.Channel": "teams.answers.receive"}
INBOUND_MAIL_DOMAIN = "reply.localhost"

MIDDLEWARE = [
    "postroom.processors.slow_queries.middleware.find_slow_queries",
    "django.middleware.security.SecurityMiddleware",
    "chat.security.ContentSecurityPolicy",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "postroom.django.live.live_events",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "postroom.processors.activity.middleware.count_views",
]

ROOT_URLCONF = "chat.urls"
WSGI_APPLICATION = "chat.wsgi.application"

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [BASE_DIR / "templates"],
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.debug",
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "mail.context.mailbox",
            ],
        },
    },
]

# The web server and the worker write to the same file. With WAL readers do not wait, with IMMEDIATE writers do.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": RUN_DIR / "chat.sqlite3",
        "OPTIONS": {
            "timeout": 20,
            "transaction_mode": "IMMEDIATE",
            "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL;",
        },
    },
}
if url := os.environ.get("CHAT_DATABASE"):  # PostgreSQL, also for the queues
    from psycopg.conninfo import conninfo_to_dict

    options = conninfo_to_dict(url)
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": options.pop("dbname", "chat"),
            "OPTIONS": options,
        }
    }
    POSTROOM["BROKER"] = "database"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

AUTH_USER_MODEL = "accounts.User"
AUTH_PASSWORD_VALIDATORS = [
    {
        "NAME": "django.contrib.auth.password_validation.UserAttributeSimilarityValidator",
        "OPTIONS": {"user_attributes": ("email", "name")},
    },
    {"NAME": "django.contrib.auth.password_validation.MinimumLengthValidator", "OPTIONS": {"min_length": 10}},
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
    {"NAME": "django.contrib.auth.password_validation.NumericPasswordValidator"},
]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.ScryptPasswordHasher"]  # faster than the default, and as strong
LOGIN_URL = "sign-in"
LOGIN_REDIRECT_URL = "home"
LOGOUT_REDIRECT_URL = "home"
SESSION_COOKIE_NAME = "chat_session"  # cookies ignore the port, so other servers on this machine would share a name
CSRF_COOKIE_NAME = "chat_csrf"
SECURE_REFERRER_POLICY = "same-origin"

EMAIL_TIMEOUT = 20
DEFAULT_FROM_EMAIL = "Chat <chat@localhost>"

STATIC_URL = "static/"
STATICFILES_DIRS = [BASE_DIR / "static"]
USE_TZ = True
TIME_ZONE = "UTC"
LANGUAGE_CODE = "en"
