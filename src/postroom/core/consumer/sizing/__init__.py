"""How many executors a pool has, and how many slots each of its queues gets in them.

A pool has one ``PoolSize``, which stays within the planner's bounds: the plain ``size``, ``fixed`` or ``adaptive``.
The adaptive size keeps a ``profile`` of each queue. ``AdaptiveSize.adjust`` coordinates its three kinds of work:

Measuring
    ``usage`` samples one executor, and ``pool_meter`` all of them. ``measurements`` accumulates a queue's samples,
    from which its ``workload_class`` follows.
Budgeting
    ``resources`` has the worker's budgets, and ``pool_budgets`` those of one pool. A queue's ``account`` charges them
    for its slots, and ``old_jobs`` for the jobs from before a reload. ``caps`` limits each queue, ``reserve`` sees
    that each gets a first slot, and ``forecast`` tells each how many slots to expect.
Choosing executors
    ``executor_load`` tracks what runs in one executor, ``executor_choice`` decides where a job may start, and
    ``scaling`` decides how many executors there are.
"""
