"""What the soak ``celery`` puts around Celery's integration tests, whose files it does not change."""
