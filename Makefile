# Every verb does its own set-up. PYTHON=python3.12 chooses another interpreter for a new
# .venv (`make clean` first, where there is one).
PYTHON ?= python3
BIN := .venv/bin
INPUTS := pyproject.toml constraints.txt hatch_build.py $(wildcard cdc/outbox/_*.[ch] cdc/sources/*/_*.c cdc/sinks/*/_*.c)
# Tests wait for servers more than for a processor: several at a time, each worker with
# servers of its own. ARGS="-n 0" runs them one after another, for --pdb and -s.
WORKERS := -p xdist -n 3 --dist worksteal
# Without its cache pytest compiles all tests again for each worker.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup check test test-matrix faults soak fuzz bench bench-peers demo shop docs manifests site clean

help: ## Show the verbs
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):[^#]*## /\1\t/' | expand -t 14

setup: $(BIN)/.for-dev ## Make .venv with everything a developer needs

check: $(BIN)/.for-dev site ## Format, lint, types, floors; the pure floors' branches
	$(BIN)/ruff format --check . && $(BIN)/ruff check . && $(BIN)/mypy && $(BIN)/lint-imports
	$(BIN)/python -m pytest -q -p xdist -n auto --cov --cov-report= tests/unit
	$(BIN)/coverage report --fail-under=100 --skip-covered --show-missing

test: $(BIN)/.for-dev ## Unit, integration and one of each fault, on real servers; ARGS=... is for pytest
	sh tests/servers/install.sh && $(BIN)/python -m pytest $(WORKERS) -m "not slow" $(ARGS)

test-matrix: $(BIN)/.for-dev ## The same on Postgres 14, 16, 17, 19 and with Kafka 3.9 too
	sh tests/servers/install.sh && WALFERRY_TEST_MATRIX=1 $(BIN)/python -m pytest $(WORKERS) -m "not slow" $(ARGS)
	WALFERRY_TEST_KAFKA_VERSION=3.9.1 $(BIN)/python -m pytest $(WORKERS) -m "not slow" tests/integration/sinks tests/faults

faults: $(BIN)/.for-dev ## The long and repeated runs
	sh tests/servers/install.sh && $(BIN)/python -m pytest -m slow

soak: $(BIN)/.for-dev ## The randomized system test on new seeds; ARGS=--help
	sh tests/servers/install.sh && $(BIN)/python -m tests.system $(ARGS)

fuzz: $(BIN)/.for-dev ## Fuzz the C modules under ASan and UBSan; ARGS="--seed N --rounds N"
	$(BIN)/python -m tests.fuzz $(ARGS)

bench: $(BIN)/.for-dev ## Measure: catch-up, latency, cost, growth. ARGS=--quick tries it
	sh tests/servers/install.sh && $(BIN)/python -m bench $(ARGS)

bench-peers: $(BIN)/.for-dev ## Measure Debezium and walbox on the same slots
	sh tests/servers/install.sh && $(BIN)/python -m bench --only peers $(ARGS)

demo: $(BIN)/.for-demo ## Run all of it on a Postgres and a Kafka of its own
	$(BIN)/cdc demo

shop: $(BIN)/.for-dev ## Run the sample service of examples/shop, and kill its programs
	$(BIN)/python examples/shop/run.py

docs: $(BIN)/.for-dev ## Write the lists in docs/ (settings, commands, metrics) from the code
	$(BIN)/python -m docs.lists

manifests: $(BIN)/.for-dev ## Generate deploy/kubernetes from the Helm chart
	$(BIN)/python -m deploy.helm.plain_manifests

site: $(BIN)/.for-dev ## Build the manual into build/site; a broken link or anchor fails
	$(BIN)/python -m zensical build --clean --strict

clean: ## Remove .venv and caches
	rm -rf .venv .cache build/site .mypy_cache .ruff_cache .pytest_cache .hypothesis .coverage .import_linter_cache

$(BIN)/.for-dev: $(INPUTS)
	@sh tests/venv.sh "$(PYTHON)" dev && touch $@

$(BIN)/.for-demo: $(INPUTS)
	@sh tests/venv.sh "$(PYTHON)" demo && touch $@
