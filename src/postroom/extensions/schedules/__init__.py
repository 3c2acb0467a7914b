"""Schedules that a program sets at run time, and what they share with those in Django's database."""
