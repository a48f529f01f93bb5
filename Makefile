# `make demo` and `make test` are the two commands to know; each installs what it needs first.
ARGS ?=
PYTEST_WORKERS ?= 4
SEEDS ?= $(if $(CI),few,full)

.PHONY: setup demo deb test test-slow simulate lint bench conformance web docs lock
setup:
	@scripts/setup

demo: deb docs/_build/index.html
	.venv/bin/manor demo $(ARGS)

deb: setup
	@.venv/bin/python packaging/build_deb.py

test: setup
	.venv/bin/python -m pytest -n $(PYTEST_WORKERS) --dist worksteal -m "not slow" $(ARGS)

test-slow: setup
	.venv/bin/python -m pytest -n 2 --dist worksteal -m slow $(ARGS)

simulate: setup
	MANOR_SIMULATE=$(SEEDS) .venv/bin/python -m pytest -n 2 -m simulate $(ARGS)

lint: setup
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/mypy
	.venv/bin/lint-imports
	@scripts/node npm run --silent check --prefix web

bench: setup
	@scripts/setup-bench
	.venv/bin/python -m benchmarks $(ARGS)

# Prometheus's own cases against cantal's PromQL; DATA is a directory of its `*.test` files
conformance: setup
	@.venv/bin/python -m tests.cantal.promql.conformance "$(DATA)" $(ARGS)

web: setup

BOOK = .venv/bin/sphinx-build -q -W --keep-going docs docs/_build
docs: setup
	$(BOOK)
	@echo "docs/_build/index.html"

docs/_build/index.html: $(wildcard docs/*.* docs/*/*.md docs/*/*/*) | setup
	@$(BOOK)

lock: setup
	.venv/bin/uv pip compile -q --python-version 3.11 --generate-hashes --no-emit-index-url --no-header --group dev pyproject.toml -o requirements.lock
