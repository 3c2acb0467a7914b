from django.db import models


class Owner(models.Model):
    """Each schema has one row, with the schema's name."""

    name = models.TextField()
