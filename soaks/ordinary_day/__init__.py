"""An ordinary day on the simulated machine: no faults, but slow jobs, jobs that hang, bursts and rolling deploys.

plan        what a seed draws
app         the jobs, which record their runs
checker     no event waits beside a free slot, and only the end of a grace period makes one run twice
soak        plays the days
"""
