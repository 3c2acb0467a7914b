# `make run` starts the example. `make test` and `make check` test a change.
# The first one creates .venv, which needs only Python 3.15 or newer.

PYTHON := .venv/bin/python
JOBS ?= 4
PARALLEL := -m pytest -n $(JOBS) --durations 5
PYTEST := $(PYTHON) $(PARALLEL)
# tests/tiers.py explains the tiers.
SHORT := --tier short $(addprefix --area=,$(AREA))
# The examples and our own tools run only with the versions in constraints.txt.
ONLY_PINNED := $(addprefix --deselect tests/,examples/ soaks/ testbed/ test_borders.py)
BROKER ?=
POSTGRES ?= $(wildcard /usr/lib/postgresql/*/bin)
CASE ?=

# .venv comes in three sizes, each with a stamp: .example, .test and .made, which has everything.
# A target keeps the largest one that exists up to date. The slow tests of the manual build the site.
FOR_EXAMPLE := $(firstword $(wildcard .venv/.made) $(wildcard .venv/.test) .venv/.example)
FOR_TESTS := $(if $(wildcard .venv/.made)$(filter docs%,$(AREA)),.venv/.made,.venv/.test)

# If this is set, each of the thousands of processes that tests start compiles its modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: run assistant test test-medium test-all test-deps test-newest test-brokers test-postgres mutants check bench soak docs clean

run: $(FOR_EXAMPLE) ## the example chat [BROKER=amqp://user@host/vhost]
	@$(PYTHON) examples/chat/run.py $(if $(BROKER),--broker '$(BROKER)')

assistant: .venv/.made ## the example with FastAPI [PORT=8000]
	@cd examples/assistant && ../../$(PYTHON) -m postroom run --app app

test: $(FOR_TESTS) ## the short tests [AREA='live core/consumer' adds all tests of these folders] [JOBS=4]
	@$(PYTEST) $(SHORT)

test-medium: .venv/.made ## the tests that CI runs in addition
	@$(PYTEST) --tier medium

test-all: .venv/.made ## all tests
	@$(PYTEST)

test-deps: ## installs the servers and programs that some tests need [as root on Debian or Ubuntu]
	@testbed/install_programs.sh

test-newest: $(FOR_TESTS) ## `make test` with the newest dependencies instead of those in constraints.txt
	@$(PYTHON) -m venv --clear .run/newest
	@.run/newest/bin/python -m pip install -qq --disable-pip-version-check --no-compile --editable '.[test]'
	@.run/newest/bin/python $(PARALLEL) $(SHORT) $(ONLY_PINNED)

test-brokers: .venv/.made ## the RabbitMQ tests on RabbitMQ 4.0 and 4.3 [as root on Debian]
	@failed=; \
	for suite in trixie forky; do \
	    testbed/build_broker.sh $$suite .run/brokers/$$suite && \
	    POSTROOM_TEST_BROKER=.run/brokers/$$suite $(PYTEST) -m rabbitmq || failed=1; \
	done; test -z "$$failed"

test-postgres: .venv/.made ## the PostgreSQL tests on each version that is installed [POSTGRES='FOLDER/bin …']
	@failed=; \
	for programs in $(POSTGRES); do \
	    $$programs/postgres --version && \
	    POSTROOM_TEST_POSTGRES=$$programs $(PYTEST) -m postgres || failed=1; \
	done; test -z "$$failed"

mutants: .venv/.made ## applies small faults one by one, each of which a test must catch [CASE=name]
	@$(PYTHON) -m tests.mutants $(CASE)

check: .venv/.made ## style, types, layers and borders
	@.venv/bin/ruff check --quiet .
	@.venv/bin/ruff format --quiet --check .
	@.venv/bin/mypy --no-error-summary
	@.venv/bin/lint-imports --no-logo --no-cache > .venv/layers.log 2>&1 || { cat .venv/layers.log; exit 1; }
	@$(PYTHON) -m tests.borders

bench: .venv/.made $(if $(filter defaults everyday fleet mail jobs tasks celery flows rabbitmq postgresql live-peers,$(CASE)),.venv-peers/.made) ## runs a benchmark [CASE=name] [BROKER=sqlite|rabbitmq|postgresql] [ROW=name]; without CASE lists them
	@$(PYTHON) -m benchmarks $(CASE) $(if $(BROKER),--broker '$(BROKER)') $(if $(ROW),--row $(ROW))

soak: .venv/.made $(if $(filter releases/ releases/values,$(CASE)/$(ROW)),.venv-values/.made) ## runs faults under load [CASE=name] [BROKER=sqlite|rabbitmq|postgresql] [ROW=name] [SEED=n] [DURATION=seconds]; without CASE lists them
	@$(PYTHON) -m soaks $(CASE) $(if $(BROKER),--broker '$(BROKER)') $(if $(ROW),--row $(ROW)) $(if $(SEED),--seed $(SEED)) $(if $(DURATION),--seconds $(DURATION)) $(if $(FRAMEWORK),--framework $(FRAMEWORK))

docs: .venv/.made ## builds the documentation site into build/site, and fails on any warning
	@$(PYTHON) -m tools.site

clean: ## deletes files that tools have left, except .venv
	@rm -rf build dist .run .cache .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	@find . -name '.venv*' -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

# Creates .venv if it is missing or too old.
define venv
	@new_enough='import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 15))'; \
	if ! $(PYTHON) -c "$$new_enough" 2>/dev/null; then \
	    for python in python3.15 python3; do \
	        $$python -c "$$new_enough" 2>/dev/null && break; \
	        python=; \
	    done; \
	    test -n "$$python" || { echo "Postroom needs Python 3.15 or newer with its venv module" >&2; exit 1; }; \
	    $$python -m venv --clear .venv; \
	fi
endef
INSTALL := $(PYTHON) -m testbed.install

# What the example needs, a tenth of what the tests need. Updated when the pinned versions change.
.venv/.example: pyproject.toml constraints.txt
	@echo "installing what the example needs into .venv" >&2
	$(venv)
	@$(INSTALL) example
	@touch $@

.venv/.test: pyproject.toml constraints.txt
	@echo "installing what the tests need into .venv (one to four minutes)" >&2
	$(venv)
	@$(INSTALL) test
	@touch $@

.venv/.made: pyproject.toml constraints.txt
	@echo "installing what checks and tests need into .venv (one to four minutes)" >&2
	$(venv)
	@$(INSTALL) dev
	@touch $@

# The libraries that build the values of the soak `releases`. No test needs them.
.venv-values/.made: pyproject.toml constraints.txt | .venv/.made
	@echo "installing the libraries of the soak's values into .venv-values" >&2
	@$(PYTHON) -m venv --clear .venv-values
	@.venv-values/bin/python -m testbed.install values
	@touch $@

# The systems that benchmarks compare with, in their own environment. `defaults`, `everyday`, `fleet` and `mail` need
# them. The others also run without them, and say that they are missing.
.venv-peers/.made: pyproject.toml constraints.txt .venv/.made
	@echo "making .venv-peers (about a minute)" >&2
	@$(PYTHON) -m venv --clear .venv-peers
	@if .venv-peers/bin/python -m pip install -qq --disable-pip-version-check --constraint constraints.txt --editable '.[peers]'; \
	then touch $@; else echo "the peers could not be installed" >&2; fi
	@if command -v npm >/dev/null; then npm install --silent --prefix .venv-peers socket.io >/dev/null; fi
