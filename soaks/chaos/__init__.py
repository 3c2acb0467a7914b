"""Random workloads under random faults, in many short rounds. Each round has its own seed.

Held if the history of every round keeps the promises of docs/concepts.md.

    soak                       the entry point
    plan, workloads, faults    what a seed draws
    programs                   what its flows do
    play, stage, app           run it with real servers and processes
    history                    what they record
    checker, reasons, events   hold the history against the promises
    limits                     knows which limits, pauses and holds were in force
    flow_checker               has the rules for flows
    stream_checker             has those for schedules at run time and for output
    report                     describes a failure
"""
