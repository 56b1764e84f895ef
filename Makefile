# `make` lists the targets. Each target installs what it needs into ./.venv (contrib/bootstrap.sh).
#
#   PYTHON            interpreter for .venv (that of .python-version if installed, else any recent one)
#   VENV              another directory to use instead of .venv
#   DEMO              options for the demo
#   NODE              home directory for `make up`
#   SEEDS, SIM        number of seeds (10000) and options for `make sim`
#   SEEDS             number of seeds (2000) for `make revocation`
#   SEEDS, FAULTS     number of seeds (500) and options for `make faults`
#   MINUTES           time limit for `make faults` (0: none) and `make fuzz`
#   JOBS              number of test processes (1 to 5, depending on the suite)
#   HEAP_PYTHON       Python version (3.15) on which `make test-nodes` tests heap sharing
#   SUITE, RUN        Debian release for `make debian`, and the targets to run in it
#   WITHOUT           parts of contrib/services.sh that `make services` leaves out
#   ARCH              amd64 or arm64 (this machine's) for `make deb`, `make rpm` and `make tar`
#   REVISION          package revision (1); raise it to rebuild a version with newer components
#   SIGNING_KEY       fingerprint of the GnuPG key for `make release`
#   OUT               new directory for `make release` (dist/release-VERSION-REVISION)

.DEFAULT_GOAL := help
PYTHON ?=
VENV := .venv
DEMO ?=
NODE ?= .node
SEEDS ?=
SIM ?=
MINUTES ?= 0
FAULTS ?=
SUITE ?= trixie
JOBS ?= 3
HEAP_PYTHON ?= 3.15
ARCH :=
REVISION := 1
OUT :=
PRIORITY :=
WITHOUT :=
BIN := $(VENV)/bin
RUNTIME := $(VENV)/.ok
DEV := $(VENV)/.dev-ok

# The tests of one file share fixtures and ports, so they stay in one process. If a process crashed and
# were replaced, xdist would run its test again, or wait forever.
PYTEST = $(BIN)/pytest -q --dist loadfile --no-loadscope-reorder -n $(JOBS) --max-worker-restart 0 \
    --durations 5 --junitxml build/tests/$@.xml
# Root can run every test, so there a skip means that something is missing.
NO_SKIPS := $(if $(filter 0,$(shell id -u)),--forbid-skips)
GATE_SLOW := $(addprefix tests/broker/server/,holders/access holders/revocation_publishing \
    cluster/failover/test_lost_lists.py) tests/workers/gateway \
    tests/broker/cli/commands/cert/test_kept_sites.py

export PYTHON
.NOTPARALLEL:

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

$(RUNTIME): pyproject.toml contrib/locks/runtime.lock contrib/bootstrap.sh
	@BOOTSTRAP_VENV=$(VENV) sh contrib/bootstrap.sh

$(DEV): $(RUNTIME) contrib/locks/dev.lock
	@BOOTSTRAP_VENV=$(VENV) sh contrib/bootstrap.sh dev

.PHONY: venv
venv: $(RUNTIME) ## install certmesh into ./.venv; the command is .venv/bin/certmesh

.PHONY: venv-dev
venv-dev: $(DEV) ## add the test and lint tools to ./.venv

.PHONY: demo
demo: $(RUNTIME) ## run three nodes on this machine: CA, mutual TLS and failover (about 1 minute)
	@$(BIN)/python -m broker.cli.demo $(DEMO)

.PHONY: demo-keep
demo-keep: $(RUNTIME) ## run the demo and leave its nodes running
	@$(BIN)/python -m broker.cli.demo --keep $(DEMO)

.PHONY: demo-clean
demo-clean: $(RUNTIME) ## stop the demo's nodes and remove ./.demo
	@$(BIN)/python -m broker.cli.demo --clean

.PHONY: up
up: $(RUNTIME) ## create and start a CA in ./.node (or NODE=DIR)
	@test -e $(NODE)/certmesh.toml || $(BIN)/certmesh --home $(NODE) init
	@test -e $(NODE)/.gitignore || echo '*' > $(NODE)/.gitignore
	@$(BIN)/certmesh --home $(NODE) up

# Many containers set this variable, which makes every test process recompile its modules.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: test test-quick
test: test-quick ## run the quick suite: every subsystem, with killed processes and a failover
test-quick: $(DEV)
	@$(PYTEST) --suite quick $(STRICT)

.PHONY: test-slow test-nodes test-packaged
test-slow: part-slow ## run the slower tests that start no nodes
test-nodes: part-nodes part-lab part-heap ## test real nodes: faults, networks, servers and clients (needs root)
test-packaged: part-packaged part-containers ## test the packages under systemd, and the image (needs root)

# The container tests and the virtual LAN mostly wait, so each shares the machine with a busy stage.
ALL_STAGES := lint test part-containers$(if $(NO_SKIPS),+dist-check) part-packaged part-nodes part-heap part-lab+part-slow

.PHONY: test-all
test-all: $(DEV) ## run lint, the four suites and dist-check
	@test -z "$(NO_SKIPS)" -o -e .services || { echo "The test programs are missing. Run: .ci/install all" >&2; exit 69; }
	@STRICT=$(NO_SKIPS) bash contrib/stages.sh $(ALL_STAGES)
	@test -n "$(NO_SKIPS)" || echo "This run is incomplete, because the tests that need root were skipped."

.PHONY: part-slow part-nodes part-lab part-packaged
part-slow part-nodes part-lab part-packaged: part-%: $(DEV)
	$(PRIORITY) $(PYTEST) --suite $* $(NO_SKIPS)

# These tests often wait. Five processes keep two cores busy.
part-packaged: JOBS = 5
# These meshes fail over within seconds, so nothing may take the CPU from them.
part-lab: JOBS = 1
part-slow: PRIORITY = nice
# Each process collects all tests, so a third one would slow this down on two cores.
lint-project: JOBS = 2

.PHONY: part-heap
part-heap:
	@place=$$(sh contrib/python.sh $(HEAP_PYTHON)) && $(MAKE) -s venv-dev VENV=.venv-$(HEAP_PYTHON) PYTHON=$$place/bin/python3
	$(PYTEST:$(BIN)/%=.venv-$(HEAP_PYTHON)/bin/%) --suite heap $(NO_SKIPS)

# Only root can build the image. For other users, pytest lists the tests as skipped.
.PHONY: part-containers containers
containers: part-containers
part-containers: $(DEV)
	$(if $(NO_SKIPS),sh contrib/container/test.sh,$(PYTEST)) --suite containers $(NO_SKIPS)

# The tests of the other suites that the gate has time for.
.PHONY: gate-journeys gate-slow
gate-journeys: $(DEV)
	$(PYTEST) -m journey tests/system $(NO_SKIPS)
gate-slow: $(DEV)
	$(PYTEST) --suite slow -m "not soak" $(GATE_SLOW) $(NO_SKIPS)

# Run the tests that the user of `make debian` could not.
.PHONY: gate-skipped
gate-skipped: $(DEV)
	test -s build/tests/skipped
	$(PYTEST) @build/tests/skipped $(NO_SKIPS)

.PHONY: lint lint-style lint-types lint-project
lint: lint-style lint-types lint-project ## check formatting, lint rules, types, import contracts and the docs
lint-style: $(DEV)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-logo
	$(BIN)/python -m contrib.lint.names
	$(BIN)/python -m contrib.lint.assignments
lint-types: $(DEV)
	$(BIN)/mypy
lint-project: $(DEV)
	$(PYTEST) --suite project $(STRICT)

.PHONY: check
check: lint test ## run lint and `make test`

.PHONY: debian
debian: ## run `make test` as a new user in a minimal Debian SUITE (needs root and debootstrap)
	@sh contrib/chroot.sh $(SUITE)

.PHONY: deb rpm tar
deb: ## build a Debian package in ./dist (`make rpm` and `make tar` build the other formats)
deb rpm tar: $(RUNTIME)
	@$(BIN)/python -m contrib.packages dist $@ --revision $(REVISION) --arch $(ARCH)

.PHONY: dist
dist: $(RUNTIME) ## build the wheel, the source archive and all packages in ./dist (needs rpmbuild)
	@rm -f dist/certmesh[_-]* dist/SHA256SUMS
	@$(BIN)/python -m contrib.packages dist deb rpm tar --revision $(REVISION) --arch amd64 arm64
	@$(BIN)/python -m hatchling build --directory dist
	@cd dist && sha256sum certmesh[_-]* > SHA256SUMS

.PHONY: release
release: $(RUNTIME) ## build a directory to publish: packages, manual and an apt repository (needs SIGNING_KEY)
	@$(BIN)/python -m contrib.packages.release --revision $(REVISION) --out="$$OUT"

.PHONY: dist-check
dist-check: dist $(DEV) ## install the files in ./dist and a git URL, and run each (needs root)
	$(BIN)/pytest -q -n $(JOBS) --durations 5 tests/system/packaging/dist_check.py

.PHONY: image
image: ## build the container image certmesh:local with Docker, Podman or Buildah
	@tool=$$(command -v docker || command -v podman || command -v buildah) || \
	    { echo "install Docker, Podman or Buildah" >&2; exit 69; }; \
	    BUILDAH_FORMAT=docker $$tool build -f contrib/container/Containerfile -t certmesh:local .

.PHONY: services
services: ## download nginx, HAProxy, Caddy and other test programs (needs apt)
	@sh contrib/services.sh $(WITHOUT)
	@sh contrib/axe.sh
	@sh contrib/debs.sh docker.io docker-compose busybox-static avahi-daemon libnss-mdns

.PHONY: networks
networks: $(DEV) ## run the tutorial in each of several network layouts (needs root)
	@NETWORKS="$(or $(NETWORKS),ipv4 ipv6 ipv6-global dual shared vpn two-lans)" \
		$(BIN)/pytest -q -m mesh tests/system/lab/test_tutorial.py

.PHONY: ssh
ssh: $(DEV) ## test SSH certificates on the OpenSSH of Debian 12 and 13 (needs root and make services)
	@OPENSSH_SUITES="bookworm trixie" $(BIN)/pytest -q tests/system/ssh tests/broker/server/holders/ssh

.PHONY: sim
sim: $(DEV) ## simulate meshes under SEEDS fault schedules (SIM=--mutants: remove each rule in turn)
	@$(BIN)/python -m tests.models.sim --seeds $(or $(SEEDS),10000) $(SIM)

.PHONY: revocation
revocation: $(DEV) ## check on SEEDS random histories that revocation only grows
	@$(BIN)/python -m tests.models.revocation --seeds $(or $(SEEDS),2000)

.PHONY: years
years: $(DEV) ## run three real nodes for YEARS=11 simulated years, verified by openssl (needs cc)
	@$(BIN)/python -m tests.models.years --years $(or $(YEARS),11)

.PHONY: faults
faults: $(DEV) ## inject seeded faults into real nodes (FAULTS="--lanes 2": two meshes at once)
	@$(BIN)/python -m tests.system.faults --seeds $(or $(SEEDS),500) --minutes $(MINUTES) $(FAULTS)

.PHONY: guards
guards: $(DEV) ## remove each safety rule from a copy of the source and check that its test fails
	@$(BIN)/python -m tests.models.guards

.PHONY: fuzz
fuzz: $(DEV) ## fuzz every input for MINUTES in total (installs atheris; Linux x86-64 only)
	@$(BIN)/python -c 'import atheris' 2>/dev/null || if command -v uv >/dev/null 2>&1; \
	    then uv pip install --quiet --python $(BIN)/python --require-hashes -r contrib/locks/fuzz.lock; \
	    else $(BIN)/python -m pip install --quiet --require-hashes -r contrib/locks/fuzz.lock; fi
	@$(BIN)/python -m tests.models.fuzz --minutes $(or $(filter-out 0,$(MINUTES)),10)

.PHONY: generate drawn
drawn: generate
generate: reference ## regenerate the schemas, the reference pages and the tables in the docs
	@for part in golden openapi_files answers sites_schema; do $(BIN)/python -m contrib.generate.$$part || exit 1; done

.PHONY: reference
reference: $(DEV)
	@$(BIN)/python -m contrib.generate.documents

.PHONY: pictures
pictures: $(DEV) ## regenerate the dashboard screenshots in docs/images (needs chromium)
	@$(BIN)/python -m contrib.generate.pictures

.PHONY: bench
bench: $(DEV) ## run the benchmarks and save the manual's figures in bench/results.json
	@sh contrib/applications.sh oauth2-proxy
	@$(BIN)/python -m bench

.PHONY: docs
docs: reference ## build the documentation as a searchable site: .site/html/index.html
	@PROJECT_PYTHON=$(BIN)/python sh contrib/site/build.sh

.PHONY: docs-check
docs-check: docs ## build the site, and test its search in a browser (needs chromium)
	$(BIN)/pytest -q tests/project/site_check.py

.PHONY: man
man: $(DEV) ## write the man pages to ./build/man (read them with: man -M build/man certmesh)
	@$(BIN)/python -m contrib.generate.manual build/man

# $(call relock,FILE,ARGUMENTS) keeps the header of FILE and replaces its pins.
relock = sed -n '/^\#/p' $(1) > .lock.new && printf 'hatchling>=1.33\neditables>=0.6\n' | \
    uv pip compile $(2) --generate-hashes --universal --python-version 3.14 --no-emit-index-url \
    --no-emit-find-links --no-header --no-annotate --quiet >> .lock.new && mv .lock.new $(1)

.PHONY: lock
lock: $(RUNTIME) ## update the pinned versions and hashes of all packages and the bundled Python (needs uv)
	@$(call relock,contrib/locks/dev.lock,pyproject.toml - --group dev)
	@$(call relock,contrib/locks/runtime.lock,pyproject.toml - --constraint contrib/locks/dev.lock)
	@$(call relock,contrib/locks/docs.lock,--group docs --constraint contrib/locks/dev.lock)
	@$(call relock,contrib/locks/dist.lock,--group dist)
	@$(BIN)/python -m contrib.packages.tools contrib.packages.conda lock
