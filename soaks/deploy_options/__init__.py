"""The row ``options`` of the soak ``deploy``, which is generated from the table of options."""
