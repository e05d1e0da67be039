# `make demo` runs the demo and `make test` runs the tests. On Debian, both install dependencies.

CARGO ?= cargo
TARGET_DIR = $(or $(CARGO_TARGET_DIR),target)
# The binaries that are measured and packaged.
BINARIES = $(TARGET_DIR)/release
# The programs that users run. Only the benchmarks and tests build swarm-bench.
PROGRAMS = swarmd swarmctl swarm-db
# Demos and tests must not use the settings of an installed swarmd.
export SWARMD_CONFIG = /dev/null

.PHONY: help demo test soak fuzz bench bench-compare bench-docker-api lint doc build check-build release dist test-dist audit deps deps-test
.PHONY: test-compat test-compat-clients test-compat-engines test-compat-hosts compat-build

help:
	@echo "make demo         five nodes survive the loss of their leader and of their quorum (no root, no Docker)"
	@echo "make test         the tests, at a tenth of the full counts (without root, lists those that it skips)"
	@echo "make test-compat  these three, each sized for an hour (root; downloads what they need):"
	@echo "  test-compat-clients  Docker CLIs, docker-py, Traefik, Prometheus, Ansible and a browser"
	@echo "  test-compat-engines  the slow Engine tests, a newer Engine, and the routing mesh under QEMU"
	@echo "  test-compat-hosts    the operations and migration guides"
	@echo "make soak         the tests with full counts, in parts that are each sized for an hour:"
	@echo "  $(SOAK_PARTS)"
	@echo "make churn        30 minutes of constant change; fails unless memory and disk use level off"
	@echo "make fuzz         coverage-guided fuzzing of each parser for FUZZ_SECONDS (300; TARGETS chooses some)"
	@echo "make bench        benchmarks, with the disk's fsync rate as a baseline"
	@echo "make bench-compare  swarmd beside Docker Engine managers (root; WORKLOADS chooses the commands)"
	@echo "make bench-docker-api  docker commands on a pair beside an Engine manager (root)"
	@echo "make lint         formatting, clippy, shellcheck, documentation"
	@echo "make audit        advisories, licences and sources of the dependencies (needs the internet)"
	@echo "make check-build  build as a new machine does: from nothing, without network and protoc (some minutes)"
	@echo "make release      optimised binaries"
	@echo "make dist         a .deb and a tarball in dist/"
	@echo "make test-dist    install them on Debian 12 and 13 under systemd (root; SWARM_PREVIOUS=OLD.deb adds an upgrade)"

deps:
	@scripts/deps build

deps-test:
	@scripts/deps test

build: deps
	$(CARGO) build --locked $(PROGRAMS:%=--bin %)

demo: deps
	$(CARGO) build --locked $(PROGRAMS:%=--bin %) --example demo
	@$(TARGET_DIR)/debug/examples/demo

# Nextest gives each test its own process and a time limit.
test: deps-test
	@skipped=$$(mktemp); export SWARM_TEST_SKIP_LOG=$$skipped; \
	if $(CARGO) nextest --version >/dev/null 2>&1; then \
		$(CARGO) nextest run --locked --features failpoints $${CI:+--profile ci} $(if $(TEST_FILTER),-E '$(TEST_FILTER)'); \
	else \
		echo "Running one test at a time. Install cargo-nextest to run them in parallel."; \
		$(CARGO) test --locked --features failpoints --lib --bins --tests -- --test-threads 1; \
	fi; \
	status=$$?; \
	[ ! -s "$$skipped" ] || echo "Counted as passed, but skipped in whole or in part:"; \
	sort -u "$$skipped"; rm "$$skipped"; exit $$status

ENGINE_TESTS = SWARM_TEST_REQUIRE_ALL=1 $(CARGO) test --locked --test engine

# The scripts in scripts/compat. `make test-dist` runs the last group.
COMPAT_ENGINES = slow-tests newer-engine routing-mesh
COMPAT_HOSTS = operations migration
COMPAT_DIST = systemd upgrade
COMPAT_CLIENTS = $(filter-out lib $(COMPAT_ENGINES) $(COMPAT_HOSTS) $(COMPAT_DIST), \
	$(sort $(notdir $(wildcard scripts/compat/*))))

test-compat-clients: SCRIPTS = $(COMPAT_CLIENTS)
test-compat-engines: SCRIPTS = $(COMPAT_ENGINES)
test-compat-hosts: SCRIPTS = $(COMPAT_HOSTS)
test-compat: SCRIPTS = $(COMPAT_CLIENTS) $(COMPAT_ENGINES) $(COMPAT_HOSTS)
test-compat test-compat-clients test-compat-engines test-compat-hosts: compat-build
	@scripts/parts $(SCRIPTS:%=scripts/compat/%)

# The build of `make test`, which includes the programs.
compat-build:
	@scripts/deps compat
	$(ENGINE_TESTS) --features failpoints --no-run

SOAK_PARTS = soak-unit soak-membership soak-cluster soak-engines soak-hosts churn
.PHONY: $(SOAK_PARTS) soak-swarmd

soak:
	@scripts/parts $(foreach part,$(SOAK_PARTS),"make $(part)")

soak-unit: TESTS = not (binary(cluster) or binary(engine) or binary(store))
soak-membership: TESTS = binary(cluster) and test(/^membership::/)
soak-cluster: TESTS = binary(cluster) and not test(/^membership::/)
soak-engines: TESTS = binary(engine) or binary(store)
soak-unit soak-membership soak-cluster soak-engines:
	@scripts/deps soak
	SWARM_TEST_SCALE=1.0 NEXTEST_PROFILE=soak $(MAKE) test CI= TEST_FILTER='$(TESTS)'

# Unoptimised, swarmd would need hours for the full counts and miss the latency targets.
soak-membership soak-cluster: export SWARM_TEST_SWARMD = $(abspath $(BINARIES))/swarmd
soak-membership soak-cluster: soak-swarmd
soak-swarmd: deps
	$(CARGO) build --locked --release --features failpoints --bin swarmd

soak-hosts: deps-test
	SWARM_TEST_SCALE=1 $(ENGINE_TESTS) --features failpoints -- --ignored --test-threads 5 healthy_nodes_outlast

fuzz: deps
	scripts/fuzz $(TARGETS)

churn: release
	$(BINARIES)/swarm-bench churn --dir $(TARGET_DIR)

# The swarm-bench commands that run against both managers.
WORKLOADS = "writes --managers 1 --callers 64 --count 20000" "failover --runs 3" \
	"orchestrate --work create --nodes 100 --tasks 5000" \
	"orchestrate --work create --nodes 1000 --tasks 20000"

bench-compare: deps-test release
	@for workload in $(WORKLOADS); do for engine in "" --engine; do \
		echo "== swarm-bench $$workload $$engine"; \
		PATH=$$PATH:/usr/sbin $(BINARIES)/swarm-bench $$workload $$engine --dir $(TARGET_DIR) || exit; \
	done; done
	$(ENGINE_TESTS) --release -- --ignored --nocapture --test-threads 1 silent_host_with

bench-docker-api: deps-test
	SWARM_TEST_SCALE=1 $(ENGINE_TESTS) --release -- --ignored --nocapture latency::

bench: deps
	$(CARGO) bench --locked $(if $(FEATURES),--features $(FEATURES))

# The files that start with a shell's shebang or, if they are sourced, a shell directive.
SHELL_SCRIPTS = $(shell grep -rlE '^.(!.*sh$$| shellcheck shell=)' .ci packaging scripts tests/data)

lint: doc
	@scripts/deps lint
	shellcheck $(SHELL_SCRIPTS)
	$(CARGO) fmt --check
	$(CARGO) clippy --locked --all-targets -- -D warnings

audit:
	@scripts/deps audit
	$(CARGO) deny --locked check advisories licenses sources

doc: deps
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links --document-private-items" $(CARGO) doc --locked --no-deps --quiet

# A clean build must finish in ten minutes, offline and with an unusable protoc. A second clone that
# shares its target directory must compile only this package.
check-build: deps
	$(CARGO) fetch --locked --quiet
	@set -e; work=$$(mktemp -d); trap 'rm -rf "$$work"' EXIT; \
	printf '#!/bin/sh\necho libprotoc 0.0; exit 1\n' >"$$work/protoc"; chmod +x "$$work/protoc"; \
	export PATH="$$work:$$PATH" CARGO_TARGET_DIR="$$work/target" CARGO_TERM_COLOR=never; \
	offline=$$(unshare --net echo unshare --net 2>/dev/null || true); \
	$$offline timeout --verbose 10m $(CARGO) build --locked --offline --quiet; \
	git clone --quiet . "$$work/clone"; cd "$$work/clone"; \
	$(CARGO) build --locked 2>"$$work/log" || { cat "$$work/log"; exit 1; }; \
	! grep Compiling "$$work/log" | grep -v 'Compiling swarm-manager'

release: deps
	$(CARGO) build --locked --release $(if $(FEATURES),--features $(FEATURES))

dist:
	@scripts/deps dist
	$(CARGO) build --locked --release $(PROGRAMS:%=--bin %)
	@$(MAKE) --no-print-directory package

include packaging/package.mk

test-dist: dist
	@scripts/deps test-dist
	@SWARM_DIST=$(CURDIR)/dist scripts/parts \
		$(foreach suite,bookworm trixie,"SWARM_COMPAT_SUITE=$(suite) scripts/compat/systemd") \
		$(if $(SWARM_PREVIOUS),scripts/compat/upgrade)
	@$(if $(SWARM_PREVIOUS),,echo "The upgrade was not tested, because SWARM_PREVIOUS names no package.")
