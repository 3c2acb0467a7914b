from testbed.apps.database_settings import *  # noqa: F403

ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "soaks.apps.neighbours.site"
INSTALLED_APPS = ["postroom.django", "soaks.apps.neighbours"]
