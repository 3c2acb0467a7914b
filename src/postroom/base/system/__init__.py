"""What Postroom needs from Python and the operating system: threads, processes, disks and annotations."""
