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
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            docstring_section_style: list
            heading_level: 3
            members_order: source
            filters: ["!^_"]
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: false
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false

# Paths are below docs/, except those of OUTSIDE in tools/site.py.
nav:
  - Home: index.md
  - Start:
      - Install: install.md
      - Tutorial: tutorial.md
      - Django: how-to/django.md
      - FastAPI: how-to/fastapi.md
      - Flask: how-to/flask.md
      - Which API to use: how-to/which-api.md
      - The example chat: examples/chat.md
      - The example assistant: examples/assistant.md
  - Jobs:
      - Define and enqueue: how-to/jobs.md
      - Transactions: how-to/transactions.md
      - Retries and dead letters: how-to/retries.md
      - Timeouts: how-to/timeouts.md
      - Schedules: how-to/schedules.md
      - Schedules for each user: how-to/user-schedules.md
      - Limits and priorities: how-to/limits.md
      - Order: how-to/order.md
      - Deduplication: how-to/once.md
      - Status and results: how-to/status.md
      - Stream a job's output: how-to/output.md
      - Cancelling: how-to/cancel.md
      - Secrets in arguments: how-to/secrets.md
      - Tenant and request id: how-to/context.md
      - Async jobs: how-to/async-workers.md
      - Testing: how-to/testing.md
      - Recipes: how-to/recipes.md
      - Send webhooks: how-to/webhooks.md
      - Import a file: how-to/imports.md
  - Workflows:
      - Your first flow: how-to/flows.md
      - Failures and cancelling: how-to/flow-failures.md
      - Changing code under running flows: how-to/flow-changes.md
      - A durable AI agent: how-to/agents.md
  - Queues:
      - Queues and workers: how-to/queues.md
      - Zulip's routine: how-to/zulip.md
      - Batches: how-to/batches.md
      - Request and reply: how-to/requests.md
      - Other programs: how-to/foreign-programs.md
  - Live pages:
      - Real-time updates: how-to/live-pages.md
      - Front ends: how-to/live-front-ends.md
      - Publish from a page: how-to/publish-from-pages.md
      - nginx: how-to/nginx.md
  - Django apps:
      - Overview: how-to/apps.md
      - Email: how-to/email.md
      - Inbound email: how-to/inbound-mail.md
      - Push notifications: how-to/push.md
      - Error tracking: how-to/errors.md
      - Slow queries: how-to/slow-queries.md
      - Page views: how-to/activity.md
      - Markdown: how-to/markdown.md
      - Django's tasks: how-to/django-tasks.md
      - Schedules in the admin: how-to/django-schedules.md
  - Production:
      - Choose a broker: reference/brokers.md
      - PostgreSQL: how-to/postgresql.md
      - RabbitMQ: how-to/rabbitmq.md
      - Alembic: how-to/alembic.md
      - Deploy: operations.md
      - Containers: containers.md
      - Hosted services: hosting.md
      - Workers and sizing: how-to/consumers.md
      - Backup: backup.md
      - Security: security.md
  - Operate:
      - Dashboard: how-to/dashboard.md
      - Alerts: how-to/alerts.md
      - Monitoring: how-to/monitoring.md
      - Search and erase: how-to/search.md
      - History: how-to/history.md
      - Troubleshooting: troubleshooting.md
  - Migrate:
      - From Celery: migrate/celery.md
      - From RQ, Dramatiq, Huey or django-q2: migrate/others.md
  - Explanation:
      - Concepts and guarantees: concepts.md
      - Performance: performance.md
      - Comparison: compare.md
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
      - Commands: reference/commands.md
      - Settings: reference/settings.md
      - Limits: reference/limits.md
      - Errors: reference/errors.md
      - System checks: reference/checks.md
      - Celery's settings: reference/celery.md
      - Message format: reference/messages.md
      - Worker processes: reference/workers.md
      - What Postroom patches: reference/patches.md
  - Project:
      - Contents: contents.md
      - Upgrading: upgrading.md
      - Public API and stability: reference/public-interface.md
      - Security policy: security-policy.md
  # The search leaves out this section.
  - For contributors:
      - Contributing: contributing.md
      - Soaks: soaks.md
      - Benchmarks: benchmarks.md
      - Architecture: architecture.md
      - Dependencies: dependencies.md
