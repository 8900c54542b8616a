# The verbs. Each is one job that runs the same on a laptop and in CI; `check` never writes, `fix` may.

SEED ?= 1
N ?= 20
KIND ?= engine
COMMIT ?= $(shell git describe --always --dirty 2>/dev/null)
OPS ?= 2000
SEEDS ?= 2
TIME ?= 60
T ?= wal
ROUNDS ?= 5
CUTS ?= 10
KILLS ?= 1000
FILLS ?= 200
FILE_SYSTEM ?= ext4
MODEL ?= elections
ADDRESS ?= 127.0.0.1:3000
DIRECTORY ?= /tmp/detcd-cluster
# What `build` makes.
PROGRAMS ?= detcd-server detcd-ctl
# The name of earlier releases.
OVERRIDES ?= $(LESS)
IS_GUIDED = $(if $(PREBUILT),,$(filter-out 0,$(GUIDED)))
# Where cargo puts releases. PREBUILT is a directory of programs to take instead, which are not built again.
RELEASE = $(abspath $(or $(PREBUILT),$(or $(CARGO_TARGET_DIR),target)/release))
# Of `run` and `cluster`: `quick` builds soonest, and `release` is for real work and for measuring.
PROFILE ?= quick
BUILT = $(dir $(RELEASE))$(PROFILE)
# Where `install` and `package` put their files.
PREFIX ?= /usr/local
PACKAGES ?= target/packages
# What `upgrade-drill` upgrades from: a program, or a git revision to build it of. The latest tag, or else the commit before this one.
PREVIOUS ?= $(shell git describe --tags --abbrev=0 HEAD~ 2>/dev/null || echo HEAD~)
PREVIOUS_PROGRAM = $(shell [ -f "$(PREVIOUS)" ] && realpath "$(PREVIOUS)")
PREVIOUS_BUILD = $(dir $(RELEASE))previous
# What `make bench` writes.
BENCH_REPORT = $(or $(OUT),target/bench.md)

# Each run is a thread that allocates much and then ends: its pages are kept for the next one. They may be huge: 4 % faster, and some MB more.
SIM_ALLOCATOR = MIMALLOC_PURGE_DELAY=-1
# `campaign` runs fastest. `sim` builds in half the time, for runs that take half as long again; `sim-quick` in a quarter, for runs that take ten times as long.
SIM_PROFILE ?= $(shell [ "$(N)" -le 20 ] && echo sim-quick || echo campaign)
# Runs at a time: one for each processor, unless each is to be printed.
JOBS ?= $(if $(filter-out 0,$(TRACE)),1,$(shell getconf _NPROCESSORS_ONLN))
SIM = $(SIM_ALLOCATOR) RUSTFLAGS="--cfg madsim" cargo run --profile $(SIM_PROFILE) --target-dir target/sim -p detcd-sim --bin detcd-sim --
SIM_GUIDED = program="$$(./sim/guided.sh)" && $(SIM_ALLOCATOR) "$$program"
SIM_MUTANTS = $(SIM_ALLOCATOR) RUSTFLAGS="--cfg madsim --cfg mutants --cfg verify" cargo run --profile campaign --target-dir target/sim-mutants -p detcd-sim --bin detcd-sim --

# Known bugs that clients can see, of one member and between members; the histories of those runs of them that break a promise.
KV_BUGS = ReadBeforeReplay ReportBeforeSync RowsBeforeIndex OwnMatchAtAppend SerializableBehind LeaseHeaderCurrent
KV_BUGS_BETWEEN = ReadWithoutQuorum
KV_BUG = $(SIM_MUTANTS) --kind $(1) --mutant $(2) --seed 1 --count $(3) --jobs 2 --overrides trouble=50 --history target/sim/mutants/$(2) --only-broken | grep -E '^[0-9]+ passed' || true

.PHONY: build programs run cluster install package install-test deploy-test upgrade-drill alert-test alert-drill memory-drill upstream-tests check test sim report-check sim-test sim-coverage crash-images mutants model model-larger kills full-disks explore fuzz fuzz-coverage corpus conformance same-answers conformance-test clients second-opinion second-opinion-mutants bench bench-smoke start-times fix

# GUIDED=1, also for the verbs that build first, makes a detcd that takes less CPU, for two more builds of it (bench/guided.sh; needs llvm-tools).
build:
	$(if $(PREBUILT),@true,cargo build --release $(addprefix -p ,$(sort $(PROGRAMS) $(if $(IS_GUIDED),detcd-bench))))
	$(if $(IS_GUIDED),./bench/guided.sh $(RELEASE))

# In one call: built apart, they would have their libraries built apart, too.
bench bench-smoke start-times: PROGRAMS += detcd-bench

programs:
	cargo build --profile $(PROFILE) -p detcd-ctl -p detcd-server
	@echo 'For detcdctl and detcdutl: export PATH="$(BUILT):$$PATH"'

# A member on its embedded store; ARGS are detcd's own flags.
run: programs
	$(BUILT)/detcd $(ARGS)

# Three members on this machine, in DIRECTORY, the first one on PORT; Ctrl-C ends them.
cluster: programs
	./tests/cluster.sh $(BUILT)/detcd $(DIRECTORY) $(PORT)

# The programs without debug lines, manual pages, completions, a unit for systemd and a sample configuration. Packagers give DESTDIR.
install: build
	./deploy/install.sh $(RELEASE) "$(PREFIX:~/%=$(HOME)/%)" "$(DESTDIR)$(PREFIX:~/%=$(HOME)/%)"

# The same as a tarball, and the debug lines as another.
package: build
	./deploy/package.sh $(RELEASE) "$(PACKAGES)"

# Both of these and `cargo install --git` must give a member and tools that work.
install-test:
	./tests/install.sh

# What deploy/ has for systemd and containers, with the real programs. PARTS chooses.
deploy-test: build
	./tests/deploy/run.sh $(RELEASE) $(PARTS)

# From etcd 3.6 and 3.7 to detcd and back, and from the PREVIOUS detcd, under load (needs Go): docs/upgrade.md. ONLY chooses a story.
upgrade-drill: build
	$(if $(PREVIOUS_PROGRAM),,./tests/conformance/previous.sh "$(PREVIOUS)" $(PREVIOUS_BUILD))
	cd tests/conformance && go run ./cmd/drill upgrade -detcd $(RELEASE)/detcd -previous "$(or $(PREVIOUS_PROGRAM),$(PREVIOUS_BUILD)/quick/detcd)" $(if $(ONLY),-only $(ONLY))

# The alert rules on made-up series, in seconds (needs promtool): docs/reference/alerts.md.
alert-test:
	promtool check config deploy/monitoring/prometheus.yml
	promtool test rules deploy/monitoring/alerts.test.yml

# The same rules and etcd's, on real members with real faults (needs Go, Prometheus, jsonnet and strace). ONLY chooses a fault.
alert-drill: build alert-test
	cd tests/conformance && go run ./cmd/drill alerts -detcd $(RELEASE)/detcd $(if $(ONLY),-only $(ONLY))

# Requests that strain memory, against detcd with a small budget and against etcd (needs Go): docs/memory.md.
# SCALE multiplies their size and leaves etcd out, which would be OOM-killed. ONLY chooses a scenario.
memory-drill: build
	cd tests/conformance && go run ./cmd/drill memory -detcd $(RELEASE)/detcd $(if $(SCALE),-scale $(SCALE) -with-etcd=false) $(if $(ONLY),-only $(ONLY))

# etcd's own end-to-end tests against our programs (needs Go, unshare and ip): docs/internals/upstream-tests.md. ONLY is a regular expression.
upstream-tests: build
	cd tests/conformance && go run ./cmd/drill upstream -detcd $(RELEASE)/detcd $(if $(ONLY),-only '$(ONLY)')

# All that needs only Rust and a C compiler.
test:
	cargo test --workspace --exclude detcd-sim

check:
	cargo fmt --all --check
	cargo clippy --workspace --exclude detcd-sim --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --exclude detcd-sim --no-deps --quiet
	cargo test --workspace --exclude detcd-sim --test tidy

# The simulator: N runs of a KIND (engine, server, cluster, services or users) from SEED on. One seed repeats a run. OVERRIDES (or LESS) takes something away from what the seed draws,
# JOBS is how many runs go on at a time, REPORT=1 draws every run (target/sim/<kind>-<seed>.html), TRACE=1 prints it, HISTORY=directory keeps what clients saw, MUTANT puts a known bug into it,
# TWICE=1 plays it twice and compares (of many runs, one in twenty). GUIDED=1 is for hunts of hours: ten minutes of building, once, for faster runs (sim/guided.sh; needs llvm-tools).
sim:
	$(if $(and $(MUTANT),$(GUIDED)),$(error GUIDED=1 is for the product as it is, not for a MUTANT))
	$(if $(MUTANT),$(SIM_MUTANTS) --mutant $(MUTANT),$(if $(GUIDED),$(SIM_GUIDED),$(SIM))) --kind $(KIND) --seed $(SEED) --count $(N) --jobs $(JOBS) --commit "$(COMMIT)" $(if $(OVERRIDES),--overrides $(OVERRIDES)) $(if $(filter-out 0,$(REPORT)),--report) $(if $(filter-out 0,$(TRACE)),--trace) $(if $(filter-out 0,$(TWICE)),--check-determinism) $(if $(HISTORY),--history $(HISTORY))

# The diagram of a run in a headless browser: it must be drawn, all its buttons pressed, without an error (needs Chromium).
report-check:
	./sim/tests/report-check.sh

# Crash points, one by one, and the simulator's own tests; before them what `check` asks of all other packages, which needs this build. ARGS are those of `cargo test`.
sim-test:
	RUSTFLAGS="--cfg madsim" cargo clippy --profile sim --target-dir target/sim -p detcd-sim --no-deps --all-targets -- -D warnings
	RUSTFLAGS="--cfg madsim" RUSTDOCFLAGS="--cfg madsim -D warnings" cargo doc --profile sim --target-dir target/sim -p detcd-sim --no-deps --quiet
	RUSTFLAGS="--cfg madsim" cargo test --profile sim --target-dir target/sim -p detcd-sim $(ARGS)

# How many lines of core a sample of runs reaches (needs a nightly toolchain with llvm-tools).
sim-coverage:
	./sim/tests/coverage.sh

# A loaded member, the real process, killed KILLS times; each life must have everything that was ever acknowledged.
kills:
	KILLS=$(KILLS) cargo test -p detcd-server --test process kills_under_load -- --nocapture

# Real members whose loop-mounted disks are filled at FILLS random moments (needs root and mkfs): docs/full-disk.md.
full-disks:
	FILLS=$(FILLS) SEED=$(SEED) FILE_SYSTEM=$(FILE_SYSTEM) cargo test -p detcd-server --test process disks::full -- --nocapture

# Images of the disk under the production store and log, CUTS power cuts for each of their calls (Linux only): docs/internals/simulation.md.
crash-images:
	CRASH_IMAGES=$(CUTS) cargo test -p detcd-io --test crash_images -- --nocapture

# Known bugs, each of which runs of a KIND (engine, cluster, users or services) must find: docs/internals/scoreboard.md.
mutants:
	$(SIM_MUTANTS) --kind $(KIND) --commit "$(COMMIT)" --scoreboard docs/internals/scoreboard.md

# Stateright over the shipping Raft type, and its mutants.
model:
	RUSTFLAGS="--cfg mutants --cfg verify" cargo test --target-dir target/model -p detcd-core --test raft_model

# Models too large for CI: minutes of two cores each.
model-larger:
	RUSTFLAGS="--cfg mutants --cfg verify" cargo test --target-dir target/model -p detcd-core --test raft_model -- --ignored --nocapture --test-threads 1

# One of the models in a browser, at ADDRESS: docs/internals/model-checking.md.
explore:
	MODEL=$(MODEL) ADDRESS=$(ADDRESS) cargo run -p detcd-core --example explore

# cargo-fuzz on target T for TIME seconds (needs a nightly toolchain and cargo-fuzz): docs/internals/fuzzing.md.
fuzz:
	./fuzz/run.sh $(T) $(TIME)

# How many lines the inputs of each fuzz target reach: docs/internals/fuzzing.md.
fuzz-coverage:
	./fuzz/coverage.sh

# Histories of simulated runs, judged by Porcupine with rules of its own (needs Go).
second-opinion:
	rm -rf target/sim/history
	nice env $(SIM) --kind engine --seed $(SEED) --count 8 --jobs 2 --history target/sim/history
	nice env $(SIM) --kind cluster --seed $(SEED) --count 6 --jobs 2 --history target/sim/history
	cd tests/conformance && nice go run ./cmd/secondopinion ../../target/sim/history

# The same of known bugs that clients can see: Porcupine must see each of them, too.
second-opinion-mutants:
	rm -rf target/sim/mutants
	for bug in $(KV_BUGS); do $(call KV_BUG,engine,$$bug,6); done; for bug in $(KV_BUGS_BETWEEN); do $(call KV_BUG,cluster,$$bug,90); done
	cd tests/conformance && go run ./cmd/secondopinion -bugs $(KV_BUGS:%=../../target/sim/mutants/%) $(KV_BUGS_BETWEEN:%=../../target/sim/mutants/%)

# detcd against the real etcd 3.7.5 (needs Go), and the second opinion on simulated histories. The one waits, the other computes: both at once.
conformance:
	$(MAKE) --no-print-directory -j 2 same-answers second-opinion

# Only the first of the two.
same-answers: build conformance-test
	cd tests/conformance && go run ./cmd/conformance -detcd $(RELEASE)/detcd -seed $(SEED) -ops $(OPS) -seeds $(SEEDS)

# Clients of other languages against detcd with TLS and users: tests/clients/README.md. CLIENTS chooses.
clients: build
	cd tests/conformance && go build -o bin/etcdctl go.etcd.io/etcd/etcdctl/v3
	./tests/clients/run.sh $(RELEASE)/detcd tests/conformance/bin/etcdctl target/clients $(CLIENTS)

# The comparisons' own tests, without a server.
conformance-test:
	cd tests/conformance && go vet ./... && go test ./...

# Files that the real etcd wrote, for the tests and the fuzzers.
corpus:
	cd tests/conformance && go run ./cmd/conformance make-corpus -out ../../tests/golden/wal
	cd tests/conformance && go run ./cmd/conformance make-directories -out ../../tests/golden/etcd
	cd tests/conformance && go run ./cmd/conformance make-peer-corpus -out ../../tests/golden/peer

# detcd, the real etcd and the floor, interleaved (ETCD is the path of an etcd binary). ROWS chooses (`make bench ROWS=fanout,lease`),
# DATASET is the size of the stores that are filled beforehand. The report goes to OUT; without it to target/bench.md, and its figures into docs/performance.md.
bench: build
	mkdir -p $(dir $(BENCH_REPORT))
	$(RELEASE)/detcd-bench --detcd $(RELEASE)/detcd --floor $(RELEASE)/detcd-floor $(if $(ETCD),--etcd $(ETCD)) --rounds $(ROUNDS) $(if $(ROWS),--rows '$(ROWS)') $(if $(DATASET),--dataset $(DATASET)) --out $(BENCH_REPORT)
	$(if $(OUT),,./bench/figures.sh $(BENCH_REPORT) docs/performance.md "$(COMMIT)$(if $(IS_GUIDED), guided)")

# How long N starts of three members take until all serve, for detcd and for etcd (ETCD is its path) by turns; BUSY threads keep the machine busy meanwhile.
start-times: build
	$(RELEASE)/detcd-starts --detcd $(RELEASE)/detcd $(if $(ETCD),--etcd $(ETCD)) --rounds $(N) $(if $(BUSY),--busy $(BUSY))

bench-smoke: build
	$(RELEASE)/detcd-bench --detcd $(RELEASE)/detcd --floor $(RELEASE)/detcd-floor $(if $(ETCD),--etcd $(ETCD)) --smoke

fix:
	cargo fmt --all
	cargo clippy --workspace --exclude detcd-sim --all-targets --fix --allow-dirty
