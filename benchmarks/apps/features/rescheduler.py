"""Reschedules the job whose id is the argument, once for each line of input, and then prints a line."""

import sys

from benchmarks.apps.features.reminders import remind

if __name__ == "__main__":
    for _ in sys.stdin:
        print(remind.with_options(job_id=sys.argv[1], delay="10m", replace=True).enqueue(1), flush=True)
