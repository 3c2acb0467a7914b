# Words with which people look for a page, besides those of its title. The search ranks them like the title.
install.md: pip setup extras
tutorial.md: quickstart getting started
how-to/jobs.md: task define enqueue delay arguments decorator rename
how-to/transactions.md: atomic commit rollback outbox same sqlalchemy session django
how-to/retries.md: retry exponential backoff jitter failed job attempts dlq requeue too many requests
how-to/timeouts.md: time limit hang stuck kill job
how-to/schedules.md: cron crontab beat recurring interval daily later dynamic runtime customer
how-to/limits.md: throttle concurrency expire
how-to/fairness.md: priority urgent tenant noisy neighbor
how-to/tenants.md: multitenant multi-tenancy saas organization schema
how-to/order.md: fifo sequential serial ordering
how-to/duplicates.md: exactly once idempotent idempotency duplicate deduplicate twice unique debounce queued
how-to/status.md: job result return value state progress bar
how-to/output.md: streaming sse tokens llm
how-to/cancel.md: revoke abort stop terminate
how-to/secrets.md: encrypt encryption password token
how-to/context.md: contextvars correlation middleware logging
how-to/async-workers.md: asyncio await coroutine lifespan
how-to/testing.md: test jobs pytest unittest mock eager debug
how-to/flows.md: workflow chain group chord pipeline durable steps
how-to/flow-failures.md: saga compensation workflow
how-to/flow-changes.md: versioning workflow deploy
how-to/zulip.md: queue processor supervisord nagios purge clear
how-to/live-pages.md: websocket realtime browser
how-to/errors.md: exceptions sentry self-hosted
how-to/consumers.md: scale pool memory leak recycle thread safety
how-to/dashboard.md: flower admin web ui
how-to/monitoring.md: send errors sentry prometheus grafana metrics opentelemetry tracing slack webhook notify
how-to/search.md: gdpr delete find
how-to/history.md: retention cleanup
how-to/postgresql.md: postgres pgbouncer
how-to/rabbitmq.md: amqp
reference/brokers.md: redis sqs sqlite
production.md: ready launch go live
how-to/pausing.md: maintenance window suspend
operations.md: deploy systemd supervisor restart graceful shutdown logs
containers.md: docker kubernetes k8s compose health check liveness probe autoscaling
concepts.md: delivery glossary
performance.md: benchmark throughput latency speed
