"""A simulated machine on which the real consumer and real executors run in one process, on a virtual clock.

The product has no seams for it: the simulation replaces what the operating system provides. Every decision, such as
which thread runs next, comes from one seed, so the same seed gives the same trace.

    machine     ``simulate`` runs a function on a new machine, and returns its result
    kernel      the clock, the scheduler, processes, threads and signals
    blocking    locks and queues
    sockets     socket pairs, and an event loop that watches them
    programs    ``python -m``, ``subprocess.Popen`` and the fork of an executor
    system      patches the standard library to use the modules above
    broker      the memory broker behind a network that can fail
    rabbitmq    a server for the real RabbitMQ client, which a machine can use instead
    database    the application's database, for transactions and ``once=True``

Simulated processes share their memory, and threads switch only where they wait, send, or use the broker or the
database. So races between two bytecodes, real forks and the real brokers are left to ``chaos`` and other tests.
"""
