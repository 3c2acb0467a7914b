"""The application of the soak ``safe-defaults``. For its row ``sqlite`` it is a Django project."""
