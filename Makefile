# `make demo` and `make test` are the two commands to know; each target installs only what it needs (scripts/packages/).
ARGS ?=
PYTEST_WORKERS ?= 4
SEEDS ?= full
# Without byte code, every pytest process would compile the source and the tests again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo deb test test-quick test-slow test-demo test-machines test-machines-quick test-install test-targets test-backups test-storage test-future chaos-storage test-benchmarks test-examples test-soaks nightly nightly-status simulate chaos test-chaos sequences record-docker fuzz lint bench conformance venv web docs lock release
setup:
	@scripts/setup demo

demo: deb docs/_build/index.html setup
	.venv/bin/manor demo $(ARGS)

deb: web
	@.venv/bin/manor package

test:
	@scripts/setup demo test
	.venv/bin/python -m pytest -n $(PYTEST_WORKERS) --dist worksteal -m "not slow" $(ARGS)

test-quick: venv
	.venv/bin/python -m pytest -q -n auto --dist worksteal -m "not (system or slow or simulate)" $(ARGS)

test-slow:
	@scripts/setup demo test slow
	.venv/bin/python -m pytest -n 3 --whole-files -m "slow and not (benchmark or example or soak or serial)" $(ARGS)

# `manor demo --check`, whose nodes other clusters would starve
test-demo:
	@scripts/setup demo test slow
	.venv/bin/python -m pytest -m serial tests/system $(ARGS)

# vagga's examples and mirrors, the native tutorial, the podman guide, the sdist, imitated providers, and every page of the demo in a browser
test-examples:
	@scripts/setup demo test slow
	.venv/bin/python -m pytest -n 3 --whole-files -m example $(ARGS)

# Tests under sustained load, or of millions of cases
test-soaks:
	@scripts/setup demo test slow
	.venv/bin/python -m pytest -m soak $(ARGS)

# Every benchmark at a small size, to see that it still runs
test-benchmarks:
	@scripts/setup demo test slow
	.venv/bin/python -m pytest -m benchmark $(ARGS)

# What takes too long for .ci/run. Every target runs, also after a failure, unless it has passed on this source.
NIGHTLY = test-chaos test-soaks test-examples test-benchmarks simulate fuzz test-install test-targets test-backups test-storage test-future test-machines sequences chaos chaos-storage
nightly:
	@scripts/run-stages --resume .nightly $(NIGHTLY:%="make %")

nightly-status:
	@scripts/run-stages --status .nightly $(NIGHTLY:%="make %")

# The package on QEMU virtual machines. CI runs the quick subset.
DEBIAN ?= 12 13
test-machines:
	@scripts/setup machines
	MANOR_MACHINES="$(DEBIAN)" .venv/bin/python -m pytest -v --timeout 3600 tests/machines $(ARGS)

test-machines-quick:
	@$(MAKE) --no-print-directory test-machines DEBIAN=12 ARGS="-k test_quick"

# `manor demo --check` in an empty directory, with manor installed from HEAD's git URL and from a wheel
test-install: setup
	scripts/check-install $(ARGS)

# HEAD's wheel, sdist and node packages in dist/release, with checksums, once the demo has run from that wheel
release: setup
	scripts/release

# arm64 under QEMU, Ubuntu's differences and Debian 13's buildah; see docs/tested.md
test-targets:
	@scripts/setup demo test targets
	MANOR_TARGETS=1 .venv/bin/python -m pytest tests/packaging/targets tests/vagga/dockerfiles $(ARGS)

# Backups of real databases, also to a real S3 server. Those that Debian lacks come from conda-forge.
SERVERS = /var/cache/manor-tests/backup-servers
test-backups:
	@scripts/setup demo test slow
	@scripts/install-backup-servers $(SERVERS)
	MANOR_TEST_DATABASE_BACKUPS=1 MANOR_TEST_SERVERS=$(SERVERS) MANOR_TEST_WEED=$(SERVERS)/s3/bin/weed \
		.venv/bin/python -m pytest -v -rP tests/backup $(ARGS)

# Replicated volumes on real Ceph daemons, and random faults under them: SEED=, FAULTS=. See docs/internals/storage.md.
test-storage:
	@scripts/setup demo test slow
	MANOR_STORAGE=1 .venv/bin/python -m pytest -v -n 2 --whole-files tests/storage/nightly $(ARGS)

chaos-storage:
	@scripts/setup demo test
	.venv/bin/python -m tests.storage $(SEED:%=--seed %) $(FAULTS:%=--faults %)

# Nodes of Debian unstable, and a client on conda-forge's newest Python
FUTURE = /var/cache/manor-tests/future
test-future:
	@scripts/setup demo test slow
	@scripts/install-newest-client $(FUTURE)
	MANOR_FUTURE_CLIENT=$(FUTURE)/client/bin/manor .venv/bin/python -m pytest -v -rP tests/future $(ARGS)

# Random faults on real nodes: SEED=, MINUTES=, or REPLAY=FILE. See docs/internals/chaos.md.
chaos:
	@scripts/setup demo chaos
	.venv/bin/python -m tests.chaos $(SEED:%=--seed %) $(MINUTES:%=--minutes %) $(REPLAY:%=--replay %) $(ARGS)

# Two minutes of them from a saved list, and a planted defect for each invariant
test-chaos:
	@scripts/setup demo test chaos
	MANOR_CHAOS=1 .venv/bin/python -m pytest -v --timeout 1200 tests/chaos tests/sequences $(ARGS)

# Random operator commands on real nodes: SEED=, COMMANDS=, MIX=data, or REPLAY=FILE. See docs/internals/sequences.md.
sequences:
	@scripts/setup demo test
	.venv/bin/python -m tests.sequences $(SEED:%=--seed %) $(MIX:%=--mix %) $(COMMANDS:%=--commands %) $(REPLAY:%=--replay %) $(ARGS)

# What containers observe, and what a Dockerfile builds, under a real Docker engine; see docs/internals/docker-reference.md
record-docker:
	@scripts/setup demo test
	.venv/bin/python -m tests.compose.reference
	.venv/bin/python -m tests.vagga.dockerfiles

simulate: venv
	MANOR_SIMULATE=$(SEEDS) .venv/bin/python -m pytest -n 2 -m simulate $(ARGS)

# SECONDS of CPU time for each TARGET; see `python -m tests.fuzz --help`
fuzz: venv
	.venv/bin/python -m tests.fuzz $(if $(SECONDS),--seconds $(SECONDS)) $(if $(SEED),--seed $(SEED)) $(TARGET) $(ARGS)

# The packages that must work on macOS
CLIENT = cli deployment provision compose packaging http trust config verwalter/ctl kernel/files.py
lint: web
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/shellcheck --external-sources --source-path=SCRIPTDIR $$(grep -rIlE '^.!/.*[/ ](ba)?sh\b' src/manor/shell scripts .ci packaging)
	$(CC) -Os -Wall -Wextra -Werror -c -o /dev/null src/manor/container/init.c
	.venv/bin/mypy
	.venv/bin/mypy --platform darwin --follow-imports silent --no-warn-unused-ignores --cache-dir .mypy_cache/darwin \
		--exclude /compose/local/ $(CLIENT:%=src/manor/%)
	.venv/bin/lint-imports
	@scripts/node npm run --silent check --prefix web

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

docs/_build/index.html: $(wildcard docs/*.* docs/*/*.md docs/*/*/*) | venv
	@$(BOOK)

lock: venv
	.venv/bin/uv pip compile -q --python-version 3.11 --generate-hashes --no-emit-index-url --no-header --group dev pyproject.toml -o requirements.lock
