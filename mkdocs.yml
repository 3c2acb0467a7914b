# `make docs` builds the site: tools/site.py copies the pages to docs_dir, and runs Zensical.
site_name: Postroom
site_description: Background jobs and durable workflows for Python, on SQLite, PostgreSQL or RabbitMQ.
docs_dir: build/pages
site_dir: build/site
use_directory_urls: false
extra_css: [site.css]

theme:
  font: false
  icon:
    logo: lucide/mailbox
  features:
    - content.code.copy
    - navigation.footer
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}

markdown_extensions:
  - admonition
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

plugins:
  - search:
      # Filler words count as separators, so that whole questions match. tools/search.py adjusts the rest.
      separator: '[\s\-_,:!?=\[\]()\\"`/]+|\.(?!\d)|\b(?:[Aa]|[Aa]n|[Tt]he|[Ii]|[Mm]y|[Mm]e|[Oo]ur|[Ww]e|[Yy]ou|[Yy]our|[Hh]ow|[Ww]hat|[Ww]here|[Ww]hen|[Ww]hy|[Ww]hich|[Dd]o|[Dd]oes|[Cc]an|[Ss]hould|[Ii]s|[Aa]re|[Bb]e|[Bb]eing|[Ii]t|[Ii]ts|[Tt]his|[Tt]hat|[Tt]hem|[Tt]o|[Oo]f|[Oo]n|[Ii]n|[Aa]t|[Ff]or|[Ff]rom|[Ww]ith|[Aa]nd|[Oo]r|[Oo]nly|[Tt]oo|[Ii]f|[Gg]et|[Gg]ets|[Hh]appens?|[Aa]void|[Mm]ake|[Ww]ant|[Nn]eed|[Ww]ay|[Tt]here|[Ww]ill|[Hh]ave|[Hh]as|[Ss]ee|[Kk]now|[Uu]se|[Ss]ome|[Aa]ny|[Aa]bout)\b'

# Paths are below docs/, except those of OUTSIDE in tools/site.py.
nav:
  - Home: index.md
  - Start:
      - Install: install.md
      - Tutorial: tutorial.md
      - Concepts and guarantees: concepts.md
      - Django: how-to/django.md
      - Django's tasks: how-to/django-tasks.md
      - FastAPI: how-to/fastapi.md
      - Flask: how-to/flask.md
      - Migrate from Celery: migrate/celery.md
      - Migrate from RQ, Dramatiq, Huey or django-q2: migrate/others.md
      - Compare with other queues: compare.md
      - The example chat: examples/chat.md
      - The example assistant: examples/assistant.md
      - All pages: contents.md
  - Jobs and flows:
      - Define and enqueue jobs: how-to/jobs.md
      - Enqueue in a transaction: how-to/transactions.md
      - Retries and dead letters: how-to/retries.md
      - Prevent duplicates: how-to/duplicates.md
      - Timeouts: how-to/timeouts.md
      - Status and results: how-to/status.md
      - Cancel or reschedule a job: how-to/cancel.md
      - Schedules: how-to/schedules.md
      - Test your jobs: how-to/testing.md
      - Change a job: how-to/change-a-job.md
      - Debug and profile a job: how-to/debugging.md
      - Rate limits: how-to/limits.md
      - Fairness and priorities: how-to/fairness.md
      - Run jobs in order: how-to/order.md
      - Async jobs: how-to/async-workers.md
      - Tenants: how-to/tenants.md
      - Pass a request id: how-to/context.md
      - Pass secrets: how-to/secrets.md
      - Stream a job's output: how-to/output.md
      - Write a flow: how-to/flows.md
      - When a flow fails: how-to/flow-failures.md
      - Change a running flow's code: how-to/flow-changes.md
      - "Recipe: send webhooks": how-to/webhooks.md
      - "Recipe: import a file": how-to/imports.md
      - "Recipe: a durable AI agent": how-to/agents.md
      - More recipes: how-to/recipes.md
  - Production:
      - Checklist: production.md
      - Run and size workers: how-to/consumers.md
      - Choose a broker: reference/brokers.md
      - PostgreSQL: how-to/postgresql.md
      - RabbitMQ: how-to/rabbitmq.md
      - Deploy: operations.md
      - Containers: containers.md
      - Hosted services: hosting.md
      - Create tables with Alembic: how-to/alembic.md
      - Dashboard: how-to/dashboard.md
      - Alerts and monitoring: how-to/monitoring.md
      - Pause and resume: how-to/pausing.md
      - Job history: how-to/history.md
      - Search and erase: how-to/search.md
      - Troubleshooting: troubleshooting.md
      - Backup: backup.md
      - Security: security.md
      - Upgrade Postroom: upgrading.md
      - Changelog: changelog.md
  - Add-ons:
      - Bundled Django apps: how-to/apps.md
      - Send email: how-to/email.md
      - Receive email: how-to/inbound-mail.md
      - Push notifications: how-to/push.md
      - Error tracking: how-to/errors.md
      - Slow queries: how-to/slow-queries.md
      - Page views: how-to/activity.md
      - Render Markdown: how-to/markdown.md
      - Schedules in the admin: how-to/django-schedules.md
      - Live pages: how-to/live-pages.md
      - "Live pages: front ends": how-to/live-front-ends.md
      - "Live pages: publish from a page": how-to/publish-from-pages.md
      - "Live pages: nginx": how-to/nginx.md
      - Zulip's API: how-to/queues.md
      - Zulip's routine: how-to/zulip.md
      - Process events in batches: how-to/batches.md
      - Request and reply: how-to/requests.md
      - Publish from other languages: how-to/foreign-programs.md
  - Reference:
      - API: reference/api.md
      - "API: jobs": reference/api/jobs.md
      - "API: inside a job": reference/api/running.md
      - "API: status": reference/api/status.md
      - "API: flows": reference/api/flows.md
      - "API: queues": reference/api/queues.md
      - "API: Zulip's names": reference/api/zulip.md
      - "API: live events": reference/api/live.md
      - "API: setup and testing": reference/api/setup.md
      - Errors: reference/errors.md
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - Size limits: reference/limits.md
      - System checks: reference/checks.md
      - Jobs in detail: reference/jobs.md
      - Results and output in detail: reference/results.md
      - Flows in detail: reference/flows.md
      - Testing in detail: reference/testing.md
      - Django in detail: reference/django.md
      - Celery in detail: reference/celery.md
      - Workers in detail: reference/workers.md
      - Brokers in detail: reference/broker-details.md
      - History and search in detail: reference/history.md
      - The dashboard in detail: reference/dashboard.md
      - Add-ons in detail: reference/add-ons.md
      - Message format: reference/messages.md
      - Performance: performance.md
      - Public API and stability: reference/public-interface.md
      - Security policy: security-policy.md
  # The search leaves out this section.
  - For contributors:
      - Contributing: contributing.md
      - Soaks: soaks.md
      - Benchmarks: benchmarks.md
      - Architecture: architecture.md
      - Dependencies: dependencies.md
