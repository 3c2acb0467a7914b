"""Jobs: the decorator, a job's definition, and the methods that it gives the function. Flows are built on them."""
