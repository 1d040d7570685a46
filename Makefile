# Each target installs its dependencies from the hashed lock files.

PYTHON ?= $(or $(shell command -v python$$(cat .python-version)),python3)
VENV := .venv
BIN := $(VENV)/bin
PIP := $(BIN)/python -m pip --disable-pip-version-check --quiet
ARGS ?=
WORKERS ?= 4

.PHONY: bench-device bench-parts bench-fleet bench-sweep help install setup demo test test-system soak check bench bench-large bench-growing bench-outbox lock clean
.PHONY: bench-connected bench-console bench-enqueue bench-feed dist dist-files dist-test ha

help: ## this list
	@sed -nE 's/^([a-z-]+):.*## (.*)/make \1\t\2/p' $(MAKEFILE_LIST) | expand -t 20

install: $(VENV)/.server ## install postseal into .venv

setup: $(VENV)/.dev ## also install the development tools

$(BIN)/python:
	$(PYTHON) -m venv $(VENV)

$(VENV)/.server: requirements/server.txt pyproject.toml | $(BIN)/python
	$(PIP) install --require-hashes -r requirements/server.txt
	$(PIP) install --no-deps --no-build-isolation --editable .
	@touch $@

# The lock file is complete. Without --no-deps, pip would refuse the override in pyproject.toml.
$(VENV)/.dev: requirements/dev.txt $(VENV)/.server
	$(PIP) install --require-hashes --no-deps -r requirements/dev.txt
	@touch $@

demo: $(VENV)/.server ## start everything and send real signed envelopes (ARGS=--once exits afterwards)
	@$(BIN)/postseal demo $(ARGS)

test: $(VENV)/.dev ## run the tests, except the system tests and the long ones
	$(BIN)/pytest -n $(WORKERS) --max-worker-restart 0 -m "not system and not soak" $(ARGS)

test-system: $(VENV)/.dev ## run the slow tests of whole programs, disks and the browser
	$(BIN)/pytest -n $(WORKERS) --max-worker-restart 0 -m "system and not soak" $(ARGS)

soak: $(VENV)/.dev ## run the long tests
	$(BIN)/pytest -m soak $(ARGS)

check: $(VENV)/.dev ## lint, format, types, import contracts
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/basedpyright
	$(BIN)/basedpyright --pythonplatform Windows $(addprefix src/postseal/,device consumer pids.py private_files.py cli/own_device.py cli/exec_handler.py)
	$(BIN)/lint-imports

bench: $(VENV)/.dev ## compare ingest with pgbench
	$(BIN)/python -m bench.ingest $(ARGS)

bench-feed: $(VENV)/.dev ## measure a reader that follows 10,000 devices
	$(BIN)/python -m bench.feed $(ARGS)

bench-large: $(VENV)/.dev ## measure ingest with ten million identities, with gaps, and into one stream
	$(BIN)/python -m bench.large $(ARGS)

bench-growing: $(VENV)/.dev ## measure bytes per event, archiving, and the move of a tenant
	$(BIN)/python -m bench.growing $(ARGS)

bench-fleet: $(VENV)/.dev ## measure device lists and alerts with 100,000 devices
	$(BIN)/python -m bench.fleet

bench-sweep: $(VENV)/.dev ## measure acknowledgements while a million expired payloads are deleted
	$(BIN)/python -m bench.sweep $(ARGS)

bench-console: $(VENV)/.dev ## time the console's pages with ten million events (ARGS="--scale 0.01" for fewer)
	$(BIN)/python -m bench.console $(ARGS)

bench-device: $(VENV)/.dev ## measure sending and syncing on a device
	$(BIN)/python -m bench.device $(ARGS)

bench-enqueue: $(VENV)/.dev ## measure enqueueing over HTTP: one by one, in batches, and to 10,000 devices
	$(BIN)/python -m bench.enqueue

bench-connected: $(VENV)/.dev ## measure 2,000 devices that wait for commands, and a broadcast to them
	$(BIN)/python -m bench.connected

bench-parts: $(VENV)/.dev ## time each step of ingest separately
	$(BIN)/python -m bench.parts

bench-outbox: $(VENV)/.dev ## install other PostgreSQL queues and compare deliveries with them (needs Node.js 26)
	$(BIN)/python -m bench.outbox $(ARGS)

ha: $(VENV)/.server build/patroni/.installed ## inject faults into a Patroni cluster (needs etcd and caddy)
	$(BIN)/python -m bench.ha $(ARGS)

build/patroni/.installed: bench/ha/requirements.txt
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip --disable-pip-version-check --quiet install --require-hashes -r $<
	@touch $@

VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
# The image's base: a Debian image with Python, or by default a root file system from debootstrap.
BASE ?= build/debian
CONDA := micromamba create --quiet --yes --override-channels --channel conda-forge --prefix

dist-files: $(VENV)/.dev ## build the wheel, the sdist and the files for a server into dist/
	rm -rf dist
	$(BIN)/uv build --quiet --no-build-isolation --no-create-gitignore --python $(BIN)/python
	cp requirements/server.txt dist/requirements.txt
	cd deploy && cp -R install install-python bin postseal.toml systemd monitoring Caddyfile nginx.conf compose.yaml ../dist

dist: dist-files build/tools $(filter build/%,$(BASE)) ## also build the image and the Helm chart (needs root)
	build/tools/bin/helm package deploy/helm --destination dist
	deploy/build-image $(VERSION) $(BASE)
	cd dist && find * -type f ! -name SHA256SUMS | sort | xargs sha256sum > SHA256SUMS

dist-test: $(VENV)/.dev build/tools build/debian $(addprefix build/python3.,14 15) ## test dist/ (needs root)
	PATH="$$PATH:$(CURDIR)/build/tools/bin:$(CURDIR)/$(BIN)" \
		$(BIN)/pytest tests/artifacts --confcutdir tests/artifacts --timeout 1800 --timeout-method signal $(ARGS)

build/tools:
	$(CONDA) $(CURDIR)/$@ kubernetes-helm kubernetes-server kubernetes-client etcd docker-compose

build/python%:
	$(CONDA) $(CURDIR)/$@ python=$*

# The sed command adds Debian's security updates. policy-rc.d keeps apt from starting daemons.
build/debian:
	mkdir -p build && rm -rf $@.new
	unshare --mount debootstrap --variant=minbase bookworm $@.new
	sed -i 'p; s/ bookworm /-security bookworm-security /' $@.new/etc/apt/sources.list
	printf '#!/bin/sh\nexit 101\n' | install /dev/stdin $@.new/usr/sbin/policy-rc.d
	cd $@.new && rm -rf var/cache/apt/* var/lib/apt/lists/* usr/share/locale/* etc/hostname etc/resolv.conf
	mv $@.new $@

lock: $(VENV)/.dev ## update the lock files (exact versions and hashes, no addresses)
	$(BIN)/uv pip compile $(LOCK) --extra server --extra nats --extra otel --extra s3 --group build -o requirements/server.txt pyproject.toml
	$(BIN)/uv pip compile $(LOCK) --extra server --extra nats --extra otel --extra s3 --group dev -o requirements/dev.txt pyproject.toml
	$(BIN)/uv pip compile $(LOCK) -o bench/peers/requirements.txt bench/peers/requirements.in
	$(BIN)/uv pip compile $(LOCK) -o bench/ha/requirements.txt bench/ha/requirements.in

LOCK := --quiet --upgrade --universal --python-version $$(cat .python-version) --generate-hashes --no-emit-index-url --no-header --no-annotate

clean: ## remove the environment
	rm -rf $(VENV)
