"""An AMQP 0-9-1 client for asyncio (https://www.rabbitmq.com/resources/specs/amqp0-9-1.pdf).

For speed, it encodes and decodes the frames that every event needs by itself. pika handles all other methods.
"""
