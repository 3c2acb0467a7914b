from shop.tasks import own_queues, shared_queue

__all__ = ["own_queues", "shared_queue"]
