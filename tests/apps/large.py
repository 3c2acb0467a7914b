"""An application with 300 jobs."""

from postroom import job

for number in range(300):

    @job(f"job{number}")
    def work() -> None:
        pass
