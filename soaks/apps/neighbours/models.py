from django.db import models


class Customer(models.Model):
    email = models.EmailField()


class Note(models.Model):
    text = models.TextField()
