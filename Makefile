# `make demo` runs the demo and `make test` runs every test. On Debian, both install dependencies.

CARGO ?= cargo
# The programs that users run. Only the benchmarks build swarm-bench.
PROGRAMS = --bin swarmd --bin swarmctl --bin swarm-db
TARGET_DIR = $(or $(CARGO_TARGET_DIR),target)
# Demos and tests must not use the settings of an installed swarmd.
export SWARMD_CONFIG = /dev/null

.PHONY: help demo demo-engine test test-compat soak churn bench bench-compare lint doc build check-build release dist test-dist deps deps-test

help:
	@echo "make demo         build, start a one-manager cluster, run a service, kill the manager, start it again"
	@echo "make demo-engine  deploy a stack on two Docker Engines with the docker CLI (root)"
	@echo "make test         every test, a tenth of the full counts (without root, lists those that it skips)"
	@echo "make test-compat  tests with newer Engines, third-party clients and QEMU (root; downloads them)"
	@echo "make soak         the same tests with full counts, after make churn"
	@echo "make churn        30 minutes of constant change; fails unless memory and disk use level off"
	@echo "make bench        benchmarks, with the disk's fsync rate as a baseline"
	@echo "make bench-compare  swarmd beside Docker Engine managers (root; ARGS=--help lists the sizes)"
	@echo "make lint         formatting, clippy, documentation"
	@echo "make check-build  build as a new machine does: from nothing, without network and protoc (some minutes)"
	@echo "make release      optimised binaries"
	@echo "make dist         a .deb and a tarball in dist/, with RocksDB linked in"
	@echo "make test-dist    install them on Debian 12 and 13 under systemd (root; downloads both)"

deps:
	@scripts/deps build

deps-test:
	@scripts/deps test

build: deps
	$(CARGO) build --locked $(PROGRAMS)

demo: build
	@scripts/demo

demo-engine: deps-test build
	@scripts/demo-engine

test: deps-test
	@CARGO="$(CARGO)" scripts/test

test-compat:
	@scripts/deps compat
	$(CARGO) build --locked
	@failed=; for script in scripts/compat/*; do \
		[ -f $$script ] && [ -x $$script ] || continue; \
		echo "== $$script"; $$script || failed="$$failed $$script"; \
	done; [ -z "$$failed" ] || { echo "failed:$$failed"; exit 1; }

soak: deps-test churn
	SWARM_TEST_SCALE=1.0 NEXTEST_PROFILE=soak $(MAKE) test CI=

churn: release
	$(TARGET_DIR)/release/swarm-bench churn --dir $(TARGET_DIR)

bench-compare: deps-test release
	@scripts/bench-compare $(ARGS)

bench: deps
	$(CARGO) bench --locked $(if $(FEATURES),--features $(FEATURES))

lint: deps doc
	$(CARGO) fmt --check
	$(CARGO) clippy --locked --all-targets -- -D warnings

doc: deps
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links --document-private-items" $(CARGO) doc --locked --no-deps --quiet

check-build: deps
	@scripts/check-build

release: deps
	$(CARGO) build --locked --release $(if $(FEATURES),--features $(FEATURES))

# Fewer codegen units duplicate less generic code, which keeps swarmd under 50 MB.
dist:
	@scripts/deps dist
	$(CARGO) build --locked --release $(PROGRAMS) --features static-rocksdb \
		--config profile.release.package.swarm-manager.codegen-units=2
	@scripts/dist

test-dist: dist
	@scripts/deps test-dist
	scripts/test-dist bookworm
	scripts/test-dist trixie
