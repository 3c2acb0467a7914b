"""Jobs: the decorator, and the methods that it gives the function. A job's definition is in ``calls``."""
