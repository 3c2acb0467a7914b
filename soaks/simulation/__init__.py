"""The rounds of ``chaos`` on a simulated machine: the same application, publisher, operator and checker.

Held if the history of every round keeps the promises of docs/concepts.md. ``testbed.simulator`` is the machine.

    soak      the entry point
    plan      what a seed draws in addition to a plan of ``chaos``
    faults    what happens to processes and to the network, often at a drawn step of the victim
    stage     starts and stops the simulated processes
"""
