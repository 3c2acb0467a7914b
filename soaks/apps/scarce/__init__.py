"""The application of the soak ``safe-defaults``. For two of its rows it is a Django project."""
