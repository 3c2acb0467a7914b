"""An ordinary day on the simulated machine: no faults, but slow jobs, jobs that hang, bursts and rolling deploys.

plan        what a seed draws
app         the jobs, which record their runs
checker     no event waits beside a free slot, and none runs twice, is suspected or circulates without cause
soak        plays the days, on the memory broker and on the simulated RabbitMQ
"""
