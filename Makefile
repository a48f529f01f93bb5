# `make help` lists the targets. Each installs only what it needs (scripts/packages/).
ARGS ?=
PYTEST_WORKERS ?= 4
SEEDS ?= full
# Without byte code, every pytest process would compile the source and the tests again.
unexport PYTHONDONTWRITEBYTECODE

PYTEST = .venv/bin/python -m pytest
STAGES = .venv/bin/python -m tests.stages
# A failure cancels what `make nightly` remembers of the stage. For pytest, tests/stages/results.py does that.
OR_CANCEL_PASS = || { scripts/run-stages --cancel .nightly "make $@"; exit 1; }

.PHONY: help setup demo deb test test-containers test-quick test-smoke test-changed test-slow test-demo test-machines test-machines-quick test-install test-targets test-backups test-storage test-future chaos-storage test-benchmarks test-examples test-soaks nightly nightly-status test-all simulate simulate-random chaos test-chaos sequences restores record-docker record-traefik fuzz lint bench conformance venv web docs docs-generate lock release
setup:
	@scripts/setup demo

help:
	@cat scripts/make-help.txt

demo: deb docs/_build/index.html setup
	.venv/bin/manor demo $(ARGS)

deb: web
	@.venv/bin/manor package

# tests/stages/table.py says which tests each of the following targets runs, and when.
test test-containers:
	@scripts/setup demo test
	$(PYTEST) --stage=$@ -n $(PYTEST_WORKERS) --dist worksteal $(ARGS)

test-quick: venv
	$(PYTEST) --stage=test -q -n auto --dist worksteal -m "not (system or simulate)" $(ARGS)

# On real nodes: a deployment, a short random sequence, two restores, an upgrade from the last release, and the demo's deployment
test-smoke:
	@scripts/setup demo test
	$(PYTEST) --stage=$@ -n 2 --whole-files $(ARGS)

# The tests outside `make test` that cover what has changed since BASE; see tests/stages/coverage.py
BASE ?= main
test-changed: venv
	@$(STAGES) changed $(BASE)

# Three hours at most: the slow tests, random faults with new seeds, and then the stages whose results are oldest
nightly: venv
	@$(STAGES) nightly $(MINUTES:%=--minutes %) $(NIGHTLY)

# Every stage, except what has passed on the same inputs
test-all: venv
	@$(STAGES) all

nightly-status: venv
	@$(STAGES) status

test-slow:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ -n 2 --whole-files $(ARGS)

# `manor demo --check`, whose nodes other clusters would starve
test-demo:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ $(ARGS)

# vagga's examples and mirrors, the native tutorial, the podman guide, the sdist, imitated providers, and every page of the demo in a browser
test-examples:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ -n 2 --whole-files $(ARGS)

# Tests under sustained load, or of millions of cases
test-soaks:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ $(ARGS)

# Every benchmark at a small size, to see that it still runs
test-benchmarks:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ $(ARGS)

# The package on QEMU virtual machines
DEBIAN ?= 12 13
test-machines-quick: DEBIAN = 12
test-machines test-machines-quick:
	@scripts/setup machines
	MANOR_MACHINES="$(DEBIAN)" $(PYTEST) --stage=$@ -v --timeout 3600 $(ARGS)

# `manor demo --check` in an empty directory, with manor installed from HEAD's wheel; a git URL must give the same package
test-install: setup
	$(PYTEST) --stage=$@ -s $(ARGS)

# HEAD's wheel, sdist and node packages in dist/release, with checksums, once the demo has run from that wheel
release: setup
	scripts/release

# arm64 under QEMU, Ubuntu's differences and Debian 13's buildah; see docs/measured.md
test-targets:
	@scripts/setup demo test targets
	$(PYTEST) --stage=$@ $(ARGS)

# Backups of real databases, also to a real S3 server. Those that Debian lacks come from conda-forge.
SERVERS = /var/cache/manor-tests/backup-servers
test-backups:
	@scripts/setup demo test slow
	@scripts/install-backup-servers $(SERVERS)
	MANOR_TEST_SERVERS=$(SERVERS) MANOR_TEST_WEED=$(SERVERS)/s3/bin/weed $(PYTEST) --stage=$@ -v -n 2 --whole-files $(ARGS)

# Replicated volumes on real Ceph daemons, and random faults under them: SEED=, FAULTS=, MINUTES=. See tests/data/storage/__init__.py.
test-storage:
	@scripts/setup demo test slow
	$(PYTEST) --stage=$@ -v -n 2 --whole-files $(ARGS)

chaos-storage:
	@scripts/setup demo test
	.venv/bin/python -m tests.data.storage $(SEED:%=--seed %) $(FAULTS:%=--faults %) $(MINUTES:%=--minutes %) $(OR_CANCEL_PASS)

# Nodes of Debian unstable, and a client on conda-forge's newest Python
FUTURE = /var/cache/manor-tests/future
test-future:
	@scripts/setup demo test slow
	@scripts/install-newest-client $(FUTURE)
	MANOR_FUTURE_CLIENT=$(FUTURE)/client/bin/manor $(PYTEST) --stage=$@ -v -rP $(ARGS)

# Random faults on real nodes: SEED=, MINUTES=, or REPLAY=FILE. See tests/chaos/__init__.py.
chaos:
	@scripts/setup demo chaos
	.venv/bin/python -m tests.chaos $(SEED:%=--seed %) $(MINUTES:%=--minutes %) $(REPLAY:%=--replay %) $(ARGS) $(OR_CANCEL_PASS)

# Two minutes of them from a saved list, and a planted defect for each invariant
test-chaos:
	@scripts/setup demo test chaos
	$(PYTEST) --stage=$@ -v --timeout 1200 $(ARGS)

# Random operator commands on real nodes: SEED=, COMMANDS=, MINUTES=, MIX=data, or REPLAY=FILE. See tests/sequences/__init__.py.
sequences:
	@scripts/setup demo test
	.venv/bin/python -m tests.sequences $(SEED:%=--seed %) $(MIX:%=--mix %) $(COMMANDS:%=--commands %) $(MINUTES:%=--minutes %) $(REPLAY:%=--replay %) $(ARGS) $(OR_CANCEL_PASS)

# Restores to random moments, checked against a ledger: SEED=, RESTORES=, NODES=, MINUTES=. See tests/restores/__init__.py.
restores:
	@scripts/setup demo test
	.venv/bin/python -m tests.restores $(SEED:%=--seed %) $(RESTORES:%=--restores %) $(NODES:%=--nodes %) $(MINUTES:%=--minutes %) $(ARGS) $(OR_CANCEL_PASS)

# What containers observe, and what a Dockerfile builds, under a real Docker engine; see tests/deploy/compose/reference/__init__.py
record-docker:
	@scripts/setup demo test
	.venv/bin/python -m tests.deploy.compose.reference
	.venv/bin/python -m tests.vagga.dockerfiles

# What a real Traefik responds under generated labels; needs `traefik` on PATH
record-traefik:
	@scripts/setup demo test
	.venv/bin/python -m tests.deploy.compose.traefik

simulate: venv
	MANOR_SIMULATE=$(SEEDS) $(PYTEST) --stage=$@ -n 2 --dist worksteal $(ARGS)

# The same simulations at a medium size, with new seeds: SEED=, MINUTES=
simulate-random: venv
	.venv/bin/python -m tests.stages.simulations $(SEED:%=--seed %) $(MINUTES:%=--minutes %) $(ARGS) $(OR_CANCEL_PASS)

# SECONDS of CPU time for each TARGET; see `python -m tests.fuzz --help`
fuzz: venv
	.venv/bin/python -m tests.fuzz $(if $(SECONDS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED)) $(TARGET) $(ARGS) $(OR_CANCEL_PASS)

# The packages that must work on macOS
CLIENT = cli model deploy http config host/kernel/files.py
lint: web
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/shellcheck --external-sources --source-path=SCRIPTDIR $$(grep -rIlE '^.!/.*[/ ](ba)?sh\b' src/manor/host/shell src/manor/host/databases scripts .ci packaging)
	$(CC) -std=gnu23 -Os -Wall -Wextra -Werror -c -o /dev/null src/manor/host/container/init.c
	.venv/bin/mypy
	.venv/bin/mypy --platform darwin --follow-imports silent --no-warn-unused-ignores --cache-dir .mypy_cache/darwin \
		--exclude '/(compose/local|node_builds|demo)/' $(CLIENT:%=src/manor/%)
	.venv/bin/lint-imports
	@npm run --silent check --prefix web

bench:
	@scripts/setup demo test bench
	.venv/bin/python -m benchmarks $(ARGS)

# Prometheus's own cases against cantal's PromQL; DATA is a directory of its `*.test` files
conformance: venv
	@.venv/bin/python -m tests.cantal.promql.conformance "$(DATA)" $(ARGS)

venv:
	@scripts/setup --quick

web:
	@scripts/setup

BOOK = .venv/bin/sphinx-build -q -W --keep-going docs docs/_build
docs: venv
	$(BOOK)
	@echo "docs/_build/index.html"

docs-generate: venv
	.venv/bin/python scripts/generate_docs.py

docs/_build/index.html: $(wildcard docs/*.* docs/*/*.md docs/*/*/*) | venv
	@$(BOOK)

lock: venv
	.venv/bin/uv pip compile -q --universal --python-version 3.11 $(ARGS) --generate-hashes --no-emit-index-url --no-header --group dev pyproject.toml -o requirements.lock
