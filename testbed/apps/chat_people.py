"""``python -m testbed.apps.chat_people COUNT`` creates the chat's database, and adds COUNT users to its team. It
prints the id of the channel, followed by the ids of the users."""

import sys

import django
from django.apps import apps
from django.core.management import call_command

django.setup()
call_command("migrate", verbosity=0)
call_command("seed_demo")
User, Team, Membership = (
    apps.get_model(name).objects for name in ("accounts.User", "teams.Team", "teams.Membership")
)
team = Team.get()
numbers = range(int(sys.argv[1]))
people = User.bulk_create(
    User.model(email=f"{number}@example.com", name=f"Person {number}", confirmed=True) for number in numbers
)
Membership.bulk_create(Membership.model(team=team, user=user) for user in people)
print("people:", team.channels.get(name="general").pk, *(user.pk for user in people))
