# The targets that daily work does not need: long suites, benchmarks, audits and packages.

# Optimised builds also have the faster allocator.
RELEASE = --release --features jemalloc
# The binaries that are measured and packaged.
BINARIES = $(TARGET_DIR)/release

.PHONY: help-all test-repeated test-slow test-compat soak fuzz mutants churn
.PHONY: bench bench-compare bench-docker-api bench-storage
.PHONY: lint-workflows audit book check-build release

help-all: help
	@echo
	@echo "make test-repeated  the process and Engine tests of CI, three times over on a busy machine (root)"
	@echo "make test-slow    the slow tests, those with Engines on a newer release (root; downloads it)"
	@echo "make test-compat  third-party clients, QEMU, and the commands in the guides (root; downloads)"
	@echo "make soak         the tests that have a count, in full and optimised (root). Its parts:"
	@echo "                  $(SOAK_PARTS)"
	@echo "make record-stories  record Docker's side of the stories that lack it (root; downloads; SEEDS, JOBS)"
	@echo "make try-stories  compare fresh stories with Docker (likewise: shrink-, verify-, replay-stories)"
	@echo "make churn        constant change; fails unless memory and disk use level off"
	@echo "make fuzz         coverage-guided fuzzing of each parser for FUZZ_SECONDS (300; TARGETS chooses some)"
	@echo "make mutants      plant bugs in the path IN, or in the changes since BASE, and list those that no quick test finds"
	@echo "make bench        benchmarks, with the disk's fsync rate as a baseline"
	@echo "make bench-compare  swarmd beside Docker Engine managers (root; WORKLOADS chooses the commands)"
	@echo "make bench-storage  backups, restores, joins and writes beside etcd (root; BASELINE adds another swarmd)"
	@echo "make bench-docker-api  docker commands on a pair beside an Engine manager (root)"
	@echo "make lint-workflows  actionlint on the GitHub workflows (downloads)"
	@echo "make book         the guides as a website, with a check of their links (downloads mdBook and lychee)"
	@echo "make audit        advisories, licences and sources of the dependencies (needs the internet)"
	@echo "make check-build  build as a new machine does: from nothing, without network and protoc (some minutes)"
	@echo "make release      optimised binaries"
	@echo "make dist         a .deb, an .rpm and a tarball in dist/, for this machine (downloads)"
	@echo "                  a release adds ARCHES='x86_64 aarch64' and TRAIN=yes, for profile-guided optimisation"
	@echo "make test-dist    install them, and run any for arm64 under QEMU (root; SWARM_PREVIOUS=OLD.deb adds an upgrade)"

# A part of a long suite must not be recorded as passed if it skipped a test. Each suite builds
# first, so that the time limit of a part covers only its tests.
PARTS = SWARM_TEST_REQUIRE_ALL=1 scripts/parts

# A busy loop competes with the tests for the processors, which widens their races.
test-repeated: deps-integration
	$(CARGO) nextest run $(DEV) $(PROCESS_TESTS) --no-run
	@sh -c 'while :; do :; done' & trap "kill $$!" EXIT; trap 'exit 130' INT TERM HUP; \
	SWARM_TEST_REQUIRE_ALL=1 scripts/test integration $(PROCESS_TESTS) --stress-count 3 $(T)

# These tests limit a manager's memory, so they need the allocator of the packages.
MEMORY_TESTS = test(/^(security::(flood|roles)|api::memory)::/)

# The last part checks that the newest Engine stays within the manager's limits for a worker.
test-slow: deps-integration
	$(CARGO) nextest run $(DEV) $(ALL_TESTS) --no-run
	$(CARGO) nextest run $(DEV) --features jemalloc --test cluster --no-run
	@$(PARTS) "scripts/test slow --features jemalloc --test cluster -E '$(MEMORY_TESTS)'" \
		"scripts/test slow $(ALL_TESTS) -E 'not (binary(engine) or $(MEMORY_TESTS))'" \
		$(foreach third,1 2 3,"scripts/compat/newer-engine --partition hash:$(third)/3") \
		"SWARM_COMPAT_SUITE=sid scripts/compat/newer-engine worker::"

# The scripts in scripts/compat that have a rule below, or that `make test-slow test-dist` run.
COMPAT_ELSEWHERE = lib routing-mesh docker-py migration switch newer-engine systemd month rpm arm64
COMPAT = $(filter-out $(COMPAT_ELSEWHERE:%=scripts/compat/%),$(sort $(wildcard scripts/compat/*)))
COMPAT_GROUPS = compat-others compat-migration compat-switch compat-docker-py
.PHONY: $(COMPAT_GROUPS)

# QEMU needs an idle core, and downloads the newer Engine for the others. The month counts alarms,
# which an overloaded machine would cause. The others mostly wait, so two groups run at a time.
test-compat:
	@scripts/deps compat
	$(CARGO) nextest run $(DEV) --test engine --no-run
	@$(PARTS) scripts/compat/routing-mesh scripts/compat/month; status=$$?; \
	make --no-print-directory --jobs 2 --keep-going --output-sync $(COMPAT_GROUPS) && exit $$status

compat-others:
	@$(PARTS) $(COMPAT)

# These scripts divide themselves into parts.
compat-migration compat-switch compat-docker-py:
	@scripts/compat/$(@:compat-%=%)

SOAK_TESTS = soak-sim soak-sim-deploys soak-sim-operations soak-unit soak-membership soak-cluster soak-engine
SOAK_PARTS = $(SOAK_TESTS) churn
.PHONY: $(SOAK_PARTS)
# This package keeps its assertions. The dependencies are those of `make release`.
OUR_RELEASE = --config profile.release.package.swarm-manager
SOAK_BUILD = $(RELEASE) $(OUR_RELEASE).debug-assertions=true $(OUR_RELEASE).overflow-checks=true \
	--lib --test smoke --test store --test cluster --test engine

soak: deps-integration release
	$(CARGO) nextest run $(DEV) $(SOAK_BUILD) --no-run
	@$(PARTS) $(foreach part,$(SOAK_PARTS),"make $(part)")

# The simulation needs an hour of CPU time on a slow processor, which is too much for one part.
SIM_DEPLOYS = test(/rules_hold_for_(specs|stacks)/)
SIM_OPERATIONS = test(/rules_hold_for_(backups|budgets|clock_steps|cluster_volumes)/)
soak-sim: TESTS = kind(lib) and test(services::tests::sim::) and not ($(SIM_DEPLOYS) or $(SIM_OPERATIONS))
soak-sim-deploys: TESTS = kind(lib) and $(SIM_DEPLOYS)
soak-sim-operations: TESTS = kind(lib) and $(SIM_OPERATIONS)
soak-unit: TESTS = (kind(lib) and not test(services::tests::sim::)) or binary(store)
soak-membership: TESTS = binary(cluster) and test(/^membership::/)
soak-cluster: TESTS = binary(smoke) or (binary(cluster) and not test(/^membership::/))
soak-cluster: export SWARM_TEST_ON_DISK = 1
soak-engine: TESTS = binary(engine)
$(SOAK_TESTS): deps-integration
	SWARM_TEST_SCALE=1 scripts/test soak $(SOAK_BUILD) -E '$(TESTS)' $(T)

fuzz: deps
	scripts/fuzz $(TARGETS)

# Each mutant costs a build and a run of the quick tests, so a whole directory needs a SHARD, such as 0/50.
MUTANTS_DIFF = $(TARGET_DIR)/mutants.diff
MUTANTS = $(foreach path,$(IN),--file '$(if $(filter %.rs,$(path)),$(path),$(path:/=)/**/*.rs)') \
	$(if $(BASE),--in-diff $(MUTANTS_DIFF)) $(if $(SHARD),--shard $(SHARD) --sharding round-robin)

# cargo-mutants changes a copy of the sources, which must not share this checkout's target directory.
# It builds one crate at a time, because the library and its unit tests together need more than 8 GB.
mutants:
	@test -n "$(IN)$(BASE)" || { echo "usage: make mutants IN=PATH, or make mutants BASE=COMMIT" >&2; exit 2; }
	@scripts/deps mutants
	@mkdir -p $(TARGET_DIR)
	$(if $(BASE),git diff --merge-base $(BASE) -- src >$(MUTANTS_DIFF))
	env -u CARGO_TARGET_DIR $(CARGO) mutants --features failpoints --cargo-arg=--locked --cargo-arg=--jobs=1 \
		--output $(TARGET_DIR) $(MUTANTS) $(if $(T),--cargo-arg=--lib -- $(T))

churn: release
	$(BINARIES)/swarm-bench churn --duration 12m --interval 800ms --dir $(TARGET_DIR)

ENGINE_BENCH = SWARM_TEST_REQUIRE_ALL=1 SWARM_TEST_ON_DISK=1 \
	$(CARGO) nextest run --locked $(RELEASE) --test engine --profile bench --run-ignored all --no-capture

# The swarm-bench commands that run against both managers.
WORKLOADS = "writes --managers 1 --callers 64 --count 20000" "failover --runs 3" \
	"failover --runs 3 --event stop" "failover --runs 3 --event restart" \
	"orchestrate --work create --nodes 100 --tasks 5000" \
	"orchestrate --work create --nodes 1000 --tasks 20000" \
	"orchestrate --work restart --tasks 3000" "orchestrate --work restart,restart-configs"

# Runs a command with the Engine of Debian sid (28 or newer), or of SWARM_COMPAT_SUITE, first on PATH.
WITH_NEWEST_ENGINE = PATH=$$PATH:/usr/sbin SWARM_COMPAT_SUITE=$${SWARM_COMPAT_SUITE:-sid} \
	bash -ec 'source scripts/compat/lib/debian.sh; use_newer_engine; \
		SWARM_TEST_ENGINE_DIR=$$engine_dir exec env "$$@"' bash

bench-compare: deps-integration release
	@for workload in $(WORKLOADS); do for engine in "" --engine; do \
		echo "== swarm-bench $$workload $$engine"; \
		$(WITH_NEWEST_ENGINE) $(BINARIES)/swarm-bench $$workload $$engine --dir $(TARGET_DIR) || exit; \
	done; done
	$(WITH_NEWEST_ENGINE) SWARM_TEST_SCALE=$${SWARM_TEST_SCALE:-0.1} $(ENGINE_BENCH) -E 'not test(/^(moves::)?bench::/)'

# The comparison with Docker's manager in real time; see docs/testing.md. These run without
# nextest, whose time limit they exceed.
STORY_TARGETS = record-stories try-stories shrink-stories verify-stories replay-stories
.PHONY: $(STORY_TARGETS)
JOBS = 50
verify-stories replay-stories: JOBS = 3
$(STORY_TARGETS): deps-integration
	$(CARGO) build $(DEV) --bin swarmd --bin swarmctl
	export PATH=$(abspath $(or $(RELEASE_DIR),$(TARGET_DIR)/debug)):$$PATH; $(WITH_NEWEST_ENGINE) \
		SWARM_TEST_STORIES=$(@:-stories=) SWARM_TEST_JOBS=$(JOBS) $(if $(SEEDS),SWARM_TEST_SEED=$(SEEDS)) \
		$(CARGO) test $(DEV) --lib no_story_is_worse -- --nocapture

bench-storage: release
	bash -ec 'source scripts/compat/lib/debian.sh; use_newer_etcd; exec "$$@"' bash \
		$(BINARIES)/swarm-bench storage --etcd $(if $(BASELINE),--baseline $(BASELINE)) --dir $(TARGET_DIR)

bench-docker-api: deps-integration
	SWARM_TEST_SCALE=1 $(ENGINE_BENCH) -E 'test(/^(moves::)?bench::/)' $(T)

bench: deps
	$(CARGO) bench --locked --features jemalloc $(if $(FEATURES),--features $(FEATURES))

lint-workflows:
	@bash -c 'source scripts/lib/clients.sh; conda_install actionlint 1.7; "$$cache/actionlint-1.7/bin/actionlint"'

audit:
	@scripts/deps audit
	$(CARGO) deny --locked check advisories licenses sources

book:
	@scripts/book $(TARGET_DIR)/book

check-build: deps
	scripts/check-build $(DEMO_BUILD)

release: deps
	$(CARGO) build --locked $(RELEASE) $(if $(FEATURES),--features $(FEATURES))

include packaging/package.mk
