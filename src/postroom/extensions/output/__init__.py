"""The output of jobs and flows, which is stored beside their results."""
