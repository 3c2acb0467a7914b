"""What a process has one of, and how features attach to the core.

- ``runtime``: the ``Runtime``, and functions that ask the current one, such as ``broker()`` and ``settings()``.
- ``configuration``: where settings come from, and which source wins.
- ``registry``: the declared queues and handlers.
- ``extension``: the hooks through which every feature, and the application's middleware, reaches the core.
- ``extensions``: which extensions a process has, and when a built-in one is loaded.
- ``attempt``: one run of a handler, as extensions and ``current_event()`` see it.
- ``database``: what Postroom needs from the application's database.
- ``workers``: who runs the jobs, which a test replaces.
"""
