"""Ordinary work on real workers, without faults. The same round runs on all brokers at the same time.

plan        what a seed draws
app         the jobs of each API, which sleep and record their runs, and the client that enqueues them
deliveries  counts RabbitMQ's deliveries on the wire
play        plays a round on one broker
checker     nothing is suspected, and the broker makes no difference
soak        plays the rounds
"""
