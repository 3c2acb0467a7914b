"""The executor: the child process that imports the application and runs its handlers."""
