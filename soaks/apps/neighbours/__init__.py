"""The Django project of the soak ``neighbours``, and the partners that its jobs call."""
