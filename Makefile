# `make demo` runs the demo and `make test` runs the tests. On Debian, both install dependencies.

export CARGO ?= cargo
# Checks, lints and documentation use the features of scripts/test, so that they share its build.
DEV = --locked --features failpoints
TARGET_DIR = $(or $(CARGO_TARGET_DIR),target)
# The programs that users run. Only the benchmarks and tests build swarm-bench.
PROGRAMS = swarmd swarmctl swarm-db
# Cargo's --tests and --all-targets would omit the programs of `make test-integration`.
ALL_TESTS = --lib --bins --test '*'
# --benches includes the unit tests.
ALL_TARGETS = $(ALL_TESTS) --benches
# Demos and tests must not use the settings of an installed swarmd.
export SWARMD_CONFIG = /dev/null

.PHONY: help demo build check test test-integration lint doc reference
.PHONY: deps deps-test deps-integration unit bins smoke cluster engine store wire repeat

help:
	@echo "make demo         a cluster survives the loss of its leader, its quorum and its disks (no root, no Docker)"
	@echo "make build        swarmd, swarmctl and swarm-db, for debugging"
	@echo "make check        type-check all code"
	@echo "make unit T=NAME  build only the unit tests, and run those whose path contains NAME, or that golden script"
	@echo "                  (likewise: bins, smoke, store, wire, cluster, engine)"
	@echo "make repeat T=NAME  run those process tests 20 times, as each new or changed one must pass"
	@echo "make test         the quick tests (no root, no Docker)"
	@echo "make test-integration  the other tests of CI (as root, installs Docker, PostgreSQL and a registry)"
	@echo "make lint         formatting, clippy, shellcheck, documentation"
	@echo "make reference    rewrite docs/reference from the code"
	@echo "make help-all     also the long suites, benchmarks and packages"

deps:
	@scripts/deps build

deps-test:
	@scripts/deps test

deps-integration:
	@scripts/deps integration

build: deps
	$(CARGO) build --locked $(PROGRAMS:%=--bin %)

# The demo builds a part of what the tests need. There is no example target, but asking for them makes
# Cargo enable the features that the dev-dependencies add to other crates, such as tokio's test-util.
DEMO_BUILD = $(CARGO) build $(DEV) $(PROGRAMS:%=--bin %) --bin demo --examples

demo: deps
	@test -e $(TARGET_DIR)/debug/demo || \
		echo "The first build takes several minutes. Later runs start at once."
	$(DEMO_BUILD)
	@$(TARGET_DIR)/debug/demo

check: deps
	$(CARGO) check $(DEV) $(ALL_TARGETS)

# Some tests wait for a timer or the disk, so two more run at once than there are cores.
TEST_THREADS = $(or $(RUST_TEST_THREADS),$(shell expr $$(nproc) + 2))

# Compiling the library and its unit tests at once would need more than 8 GB. The first line
# therefore builds only the library, the programs and the smallest test program.
test: deps-test
	$(CARGO) test $(DEV) --no-run --test wire
	$(CARGO) test $(DEV) --no-fail-fast -- --quiet --test-threads $(TEST_THREADS)

test-integration: deps-integration
	$(CARGO) test $(DEV) --no-run --test '*'
	@scripts/test integration $(ALL_TESTS)

# Without T, these run their share of `make test` or `make test-integration`. T selects from all tiers.
SELECTED = $(if $(T),-- --include-ignored $(T))

# T may also be the name or path of a golden script. The tests that run scripts then run only that one.
golden_tests = $(if $(filter $(T) %/$(T),$(shell find $(1) -type f -path '*/scripts/*')),golden_scripts)
unit cluster: export SWARM_TEST_GOLDEN = $(if $(call golden_tests,src tests),$(T))

unit: deps-test
	$(CARGO) test $(DEV) --lib $(SELECTED) $(call golden_tests,src)

bins: deps-test
	$(CARGO) test $(DEV) --bins $(SELECTED)

smoke store wire: deps-test
	$(CARGO) test $(DEV) --test $@ $(SELECTED)

cluster engine: deps-integration
	@scripts/test integration --test $@ $(if $(T),--ignore-default-filter $(T)) $(call golden_tests,tests)

# The test programs that start processes, and so sample a race only once in each run.
PROCESS_TESTS = --test smoke --test cluster --test engine
RUNS = 20

repeat: deps-integration
	@test -n "$(T)" || { echo "usage: make repeat T=NAME [RUNS=20]" >&2; exit 2; }
	@scripts/test integration $(PROCESS_TESTS) --stress-count $(RUNS) --ignore-default-filter $(T)

# The files that start with a shell's shebang or, if they are sourced, a shell directive.
SHELL_SCRIPTS = $(shell grep -rlE '^.(!.*sh$$| shellcheck shell=)' .ci packaging scripts tests/data)

lint: doc
	@scripts/deps lint
	shellcheck $(SHELL_SCRIPTS)
	$(CARGO) fmt --check
	$(CARGO) clippy $(DEV) $(ALL_TARGETS) -- -D warnings

doc: deps
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links --document-private-items" $(CARGO) doc $(DEV) --no-deps --quiet

reference: deps
	UPDATE_GOLDENFILES=1 $(CARGO) test $(DEV) --lib $(PROGRAMS:%=--bin %) reference_is_current

include release.mk
