from . import FOLDER, RELEASE

SECRET_KEY = "for a soak"
USE_TZ = True
BASE_DIR = FOLDER
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "postroom.django",
    "postroom.django.schedules",
    "postroom.processors.email",
    "postroom.processors.inbound_mail",
    "postroom.processors.tasks",
    __package__,
]
if RELEASE >= 10:
    INSTALLED_APPS += ["postroom.processors.errors"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": FOLDER / "site.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA journal_mode=WAL", "timeout": 20},
    }
}
POSTROOM = {"CELERY": f"{__package__}.tasks:celery"} if RELEASE >= 3 else {}
TASKS = {"default": {"BACKEND": "postroom.processors.tasks.PostroomBackend"}}
if RELEASE >= 8:
    TASKS["separate"] = TASKS["default"] | {"OPTIONS": {"queue_per_task": True}}
EMAIL_BACKEND = "postroom.processors.email.EmailBackend"
EMAIL_QUEUE_BACKEND = f"{__package__}.tasks.NotingBackend"
ERRORS_MAIL_TO = ["ops@example.com"]
INBOUND_MAIL_DOMAIN = "reply.example.com"
INBOUND_MAIL = {"auth.Group": f"{__package__}.tasks.receive"}
