"""``enqueue`` has one mail sent in the background, in the way that ``WAY`` names."""

import os

from django.core.mail import send_mail


def send(subject: str, recipient: str) -> None:
    send_mail(subject, "Hello", None, [recipient])


def invite(subject: str, recipient: str) -> None:
    send(subject, recipient)
    print("mail is enqueued", flush=True)


if os.environ["WAY"] == "each":
    import postroom

    enqueue = postroom.job(invite).enqueue
elif os.environ["WAY"] == "job":
    import postroom

    enqueue = postroom.job(send).enqueue
elif os.environ["WAY"] == "dramatiq":
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker

    dramatiq.set_broker(RabbitmqBroker(url=os.environ["POSTROOM_BROKER"], confirm_delivery=True))
    enqueue = dramatiq.actor(send).send
else:
    enqueue = send
