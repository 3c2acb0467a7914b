"""A Django project whose secrets all have markers, and whose jobs and enqueues fail in every way."""
