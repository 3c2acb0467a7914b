from django.db import models


class Order(models.Model):
    notes = models.TextField(blank=True)
