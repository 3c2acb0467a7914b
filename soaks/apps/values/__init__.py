"""Values that real libraries build, and the jobs that carry them. They need the extra ``values``."""
