# Two commands do everything on a fresh machine with Python 3.11+ and a package registry:
#   make demo   environment, embedded server, six local nodes, one cluster, and nothing left running
#   make test   environment, servers, lint, types, the fast tests, and each command on real servers
# make test-all also runs the slow tests, which make test-slow runs alone.
# make test-turn runs the slow tests as CI does, most of them on only one of their server versions.
# make more-versions runs each command on the server versions that CI leaves out; a release needs it.
# make promises records what this version offers, for tests/promises.
# make clients changes clusters while ioredis, node-redis and GLIDE use them. It needs Node.js and npm.
# make readme follows the README from a clone and from the wheel, and runs each command. It uses ports 7001-7006.
# make newest-python does that with the wheel on the newest Python, and runs the fast tests there.
# make pypi rebuilds the packages of make package, with the description and the manual that PyPI gets.
# The rest: make redis-py (the oldest redis-py, and hiredis), make containers (Docker Compose and the image),
# make soak (the long tests, more kinds of servers, and make mutants), make bench (the benchmarks), make pictures
# (for the docs), make package (the package, and every way to install it), make workflows (actionlint, which
# needs micromamba), make format, make clean.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest
# In make test, the limit for a Hypothesis test. The slow tests repeat it with all its examples.
FEW_EXAMPLES := 10
# Three at a time keep two cores busy. More only starve the servers, whose timeouts are short in tests.
WORKERS := 3
FAST_TESTS := -m "not slow and not soak" -n 3 --dist worksteal
SLOW_TESTS := $(PYTEST) -m "(slow or hypothesis) and not soak" -n $(WORKERS) --dist worksteal
# As in pyproject.toml.
OLDEST_REDIS_PY := 6.2

NEWEST := $(VENV)/newest
DIST := dist

# If it is set, every process that the tests start recompiles all modules.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test fast-tests test-slow test-all test-turn check redis-py clients containers soak mutants bench
.PHONY: more-versions promises pictures package pypi readme newest-python workflows format schema clean

demo: $(VENV)/.installed
	@PATH="$$PATH:$(CURDIR)/$(BIN)" sh examples/demo.sh $(BIN)/clusterboot topologies/local.yaml

# The checks run beside the tests, because they use only one core.
test: $(VENV)/.developing $(VENV)/.servers
	@$(MAKE) --no-print-directory --jobs=2 check fast-tests

fast-tests: $(VENV)/.compiled
	CLUSTERBOOT_TEST_EXAMPLES=$(FEW_EXAMPLES) $(PYTEST) $(FAST_TESTS)

test-slow: $(VENV)/.servers $(VENV)/.tls-server
	$(SLOW_TESTS)

test-all: test test-slow

# Without CLUSTERBOOT_TEST_TURN, the commit chooses the turn (tests/harness/turns.py).
test-turn: $(VENV)/.servers $(VENV)/.tls-server
	$(SLOW_TESTS) --turn "$${CLUSTERBOOT_TEST_TURN:-$$($(BIN)/python -m tests.harness.turns)}"

# So as not to block a release, it skips the tests of a server that cannot be fetched, and lists them at the end.
more-versions: $(VENV)/.all-servers
	$(PYTEST) --more-versions -m "not soak" -n $(WORKERS) --dist worksteal

promises: $(VENV)/.servers
	$(BIN)/python -m tests.promises.record

check: $(VENV)/.developing
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy

# Reruns the client tests with the oldest redis-py, and then with hiredis, which an application may have installed.
# pip installs each into a separate directory, which goes first on the path.
CLIENT_TESTS := $(PYTEST) -m "not soak" -n $(WORKERS) tests/wire tests/servers/up/test_redis_py.py
redis-py: $(VENV)/.redis-py $(VENV)/.servers
	PYTHONPATH=$(CURDIR)/$(VENV)/redis-py CLUSTERBOOT_REDIS_PY=$(OLDEST_REDIS_PY). $(CLIENT_TESTS) \
		tests/servers/up/test_ready.py tests/servers/all_commands/test_secrets.py
	PYTHONPATH=$(CURDIR)/$(VENV)/hiredis CLUSTERBOOT_HIREDIS=1 $(CLIENT_TESTS)

clients: $(VENV)/.clients $(VENV)/.servers
	$(PYTEST) --tb=short tests/libraries/checks.py tests/libraries/example.py

# On Docker, or else on podman.
containers: $(VENV)/.containers $(VENV)/.servers
	@sh tests/containers/engine.sh $(PYTEST) --quiet --capture=no --tb=short tests/containers/checks.py

soak: $(VENV)/.all-servers
	$(PYTEST) -m soak -n 4 --dist worksteal
	CLUSTERBOOT_TEST_EXAMPLES=1000 $(PYTEST) -m "not soak and not server" -n 4 tests/core tests/resize tests/base \
		tests/data/migrate
	$(MAKE) mutants

# Removes each safety rule, then mutates the modules that decide or revert settings. A fast test has to fail.
mutants: $(VENV)/.mutating
	$(PYTEST) -n 2 tests/mutants/checks.py
	CLUSTERBOOT_TEST_EXAMPLES=20 $(BIN)/python -m tests.mutants

bench: $(VENV)/.all-servers
	$(BIN)/python -m benchmarks

pictures: $(VENV)/.developing
	$(BIN)/python -m benchmarks.pictures

# Also tries every documented install command, each in a fresh environment.
package: $(VENV)/.packaging
	rm -rf dist
	$(BIN)/python -m build
	$(BIN)/python -m twine check --strict dist/*
	$(PYTEST) -n $(WORKERS) tests/package/checks.py

# It starts from the source package that make package has tested. The files in the clone stay as they are.
pypi: $(VENV)/.packaging
	source=$$(mktemp -d) && trap 'rm -rf "$$source"' EXIT \
		&& tar -xzf $(DIST)/*.tar.gz -C "$$source" --strip-components=1 \
		&& $(BIN)/python scripts/prepare_for_pypi.py "$$source" \
		&& $(BIN)/python -m build --outdir $(DIST) "$$source"
	$(BIN)/python -m twine check --strict $(DIST)/*

readme: $(VENV)/.developing
	$(PYTEST) tests/package/readme.py

newest-python: $(VENV)/.servers
	sh tests/package/newest-python.sh $(NEWEST)
	ln -s $(abspath $(VENV))/servers $(NEWEST)/env/servers
	$(NEWEST)/env/bin/python -m pytest tests/package/readme.py -k wheel
	CLUSTERBOOT_TEST_EXAMPLES=$(FEW_EXAMPLES) $(NEWEST)/env/bin/python -m pytest $(FAST_TESTS)

workflows: $(VENV)/.actionlint
	$(VENV)/actionlint/bin/actionlint .github/workflows/*.yml

format: $(VENV)/.developing
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

schema: $(VENV)/.developing
	$(BIN)/python -c 'import json, clusterboot.topology.keys as keys; print(json.dumps(keys.json_schema(), indent=2))' \
		> clusterboot/topology/schema.json

clean:
	rm -rf $(VENV) dist build .pytest_cache .mypy_cache .ruff_cache .hypothesis

# pip 25.1 is the first that reads dependency groups.
$(VENV)/.pip:
	$(PYTHON) -c 'import sys; sys.exit("clusterboot needs Python 3.11 or later" if sys.version_info < (3, 11) else 0)'
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check 'pip>=25.1'
	@touch $@

$(VENV)/.installed: $(VENV)/.pip pyproject.toml
	$(BIN)/python -m pip install --quiet --editable '.[embedded]'
	@touch $@

$(VENV)/.developing: $(VENV)/.installed pyproject.toml
	$(BIN)/python -m pip install --quiet --group dev
	@touch $@

# Otherwise each worker of the first run would compile all modules. That run reports any error.
$(VENV)/.compiled: $(VENV)/.developing
	@$(PYTEST) --collect-only -m "not soak" >/dev/null 2>&1; touch $@

# If a server cannot be fetched, its tests are skipped.
$(VENV)/.servers: tests/harness/fetch.py $(VENV)/.developing
	@$(BIN)/python -m tests.harness.fetch && touch $@ || true

# For logins by certificate. Without micromamba, their tests are skipped.
$(VENV)/.tls-server: $(VENV)/.servers
	@micromamba create --yes --quiet --prefix $(CURDIR)/$(VENV)/servers/valkey91-tls --override-channels \
		--channel conda-forge valkey-server=9.1.0 && touch $@ || true

$(VENV)/.all-servers: tests/harness/fetch.py $(VENV)/.developing
	@$(BIN)/python -m tests.harness.fetch all && touch $@ || true

$(VENV)/.redis-py: $(VENV)/.developing Makefile
	$(BIN)/python -m pip install --quiet --no-deps --upgrade --target $(VENV)/redis-py 'redis==$(OLDEST_REDIS_PY).*'
	$(BIN)/python -m pip install --quiet --upgrade --target $(VENV)/hiredis hiredis
	@touch $@

# GLIDE gets a separate directory, because one of its dependencies would add a plugin to every pytest run.
$(VENV)/.clients: $(VENV)/.developing pyproject.toml $(wildcard tests/libraries/package*.json)
	@command -v npm >/dev/null || { echo 'make clients needs Node.js and npm' >&2; exit 1; }
	rm -rf $(VENV)/clients
	$(BIN)/python -m pip install --quiet --target $(VENV)/clients/python --group clients
	cp tests/libraries/package*.json $(VENV)/clients
	cd $(VENV)/clients && npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier
	@touch $@

$(VENV)/.containers: $(VENV)/.developing pyproject.toml
	$(BIN)/python -m pip install --quiet --group containers
	@touch $@

$(VENV)/.packaging: $(VENV)/.developing pyproject.toml
	$(BIN)/python -m pip install --quiet --group packaging
	@touch $@

$(VENV)/.mutating: $(VENV)/.developing pyproject.toml
	$(BIN)/python -m pip install --quiet --group mutants
	@touch $@

$(VENV)/.actionlint: $(VENV)/.pip
	micromamba create --yes --quiet --prefix $(CURDIR)/$(VENV)/actionlint --override-channels --channel conda-forge actionlint
	@touch $@
