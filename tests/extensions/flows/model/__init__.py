"""The parts of the model test of flows.

``programs`` and ``histories`` describe what ``strategies`` draws. ``application`` runs a program as a real flow, in a
``world`` that plays the history on the simulated machine, ``delivering`` each event to a real consumer. The
``journal`` records what happens and checks each entry at once. Whenever nothing is left to do, the ``interpreter``
runs the same program without Postroom and compares it with the journal.
"""
