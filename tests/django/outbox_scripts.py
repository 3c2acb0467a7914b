"""Parts of the scripts that publish through the outbox."""

HEAD = """
import django, os, signal, sys, threading
django.setup()
from django.db import connection, transaction
from guests.models import Guest
from postroom import queue_json_publish, queue_json_publish_many
def invite(email, **options):
    return queue_json_publish("invites", {"email": email}, **options)
"""
BROKER_DOWN = {"POSTROOM_BROKER": "amqp://127.0.0.1:1/", "POSTROOM_PUBLISH_TIMEOUT": "0.3"}
