"""How many executors a pool has, and how many slots each of its queues gets in them.

A pool has one ``PoolSize``: ``declared`` by its queues, ``fixed`` by the command's flags, or ``adaptive``. The other
modules serve the adaptive size: ``usage`` measures running jobs, ``profile`` remembers what those of a queue need,
``resources`` has the budgets of the whole worker, ``old_jobs`` keeps the jobs from before a reload charged to them,
and ``executor_load`` decides which jobs share a process.
"""
