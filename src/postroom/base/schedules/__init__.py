"""Computes when a schedule is due, from an interval or a cron expression."""
