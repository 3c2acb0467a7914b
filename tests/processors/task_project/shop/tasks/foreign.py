raise RuntimeError("This module belongs to another task queue, and must not be imported.")
