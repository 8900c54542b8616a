# `make help` lists the targets. Each runs the same on a laptop and in CI.

SEED ?= 1
N ?= 20
KIND ?= engine
COMMIT ?= $(shell git describe --always --dirty 2>/dev/null)
OPS ?= 2000
SEEDS ?= 2
TIME ?= 60
# Per mutant. `mutants-sample` draws only from single searches.
SEARCHES ?= 1
SAMPLE ?= 200
HOURS ?= 1
MINUTES ?= 10
T ?= wal
ROUNDS ?= 5
CUTS ?= 10
KILLS ?= 1000
DAMAGES ?= 1000
FILLS ?= 200
FILE_SYSTEM ?= ext4
MODEL ?= elections
ADDRESS ?= 127.0.0.1:3000
DIRECTORY ?= /tmp/detcd-cluster
# The packages that `build` builds.
PROGRAMS ?= detcd-server detcd-ctl
# With LINTS=0, `check` and `sim-test` leave out their main lints. .ci/run has Clippy check every build instead.
IS_LINTED = $(filter-out 0,$(or $(LINTS),1))
# LESS is the former name.
OVERRIDES ?= $(LESS)
IS_GUIDED = $(if $(PREBUILT),,$(filter-out 0,$(GUIDED)))
# PREBUILT names a directory of programs to use instead of building a release.
RELEASE = $(abspath $(or $(PREBUILT),$(or $(CARGO_TARGET_DIR),target)/release))
# The build with failpoints has its own directory, so that it is never installed or packaged.
FAILPOINTS_BUILD = $(dir $(RELEASE))failpoints
WITH_FAILPOINTS = $(if $(PREBUILT),$(RELEASE),$(FAILPOINTS_BUILD)/release)
# For `run` and `cluster`: `quick` builds fastest; use `release` for real work.
PROFILE ?= quick
BUILT = $(dir $(RELEASE))$(PROFILE)
# The destinations of `install` and `package`.
PREFIX ?= /usr/local
PACKAGES ?= target/packages
# For `release` and `release-test`.
ARTIFACTS ?= target/artifacts
ARCHITECTURES ?= amd64 arm64
PORTABLE = $(or $(CARGO_TARGET_DIR),target)/portable
# The program or git revision that `upgrade-drill` starts from. Defaults to the latest tag, or else the parent commit.
PREVIOUS ?= $(shell git describe --tags --abbrev=0 HEAD~ 2>/dev/null || echo HEAD~)
PREVIOUS_PROGRAM = $(shell [ -f "$(PREVIOUS)" ] && realpath "$(PREVIOUS)")
PREVIOUS_BUILD = $(dir $(RELEASE))previous
PREVIOUS_PROFILE = quick
BUILD_PREVIOUS = $(if $(PREVIOUS_PROGRAM),,./tests/conformance/previous.sh "$(PREVIOUS)" $(PREVIOUS_BUILD) $(PREVIOUS_PROFILE))
WITH_PREVIOUS = -previous "$(or $(PREVIOUS_PROGRAM),$(PREVIOUS_BUILD)/$(PREVIOUS_PROFILE)/detcd)"
IS_MIXED = $(filter-out 0,$(MIXED))
# The report of `make bench`.
BENCH_REPORT = $(or $(OUT),target/bench.md)
PUBLISH = python3 -B bench/publish.py --programs $(RELEASE) --commit "$(COMMIT)$(if $(IS_GUIDED), guided)" --rounds $(ROUNDS) $(if $(ETCD),--etcd $(ETCD)) $(if $(DATASET),--dataset $(DATASET))

# The Go of etcd 3.7.5's release, which any later Go downloads. A newer one builds an etcd that accepts other
# certificates and words its JSON errors differently, so the tests would compare detcd with a program that nobody ships.
export GOTOOLCHAIN = go1.26.12

# Huge pages for rustc's allocator, jemalloc. detcd does not read this variable.
ifeq ($(shell uname -s),Linux)
export MALLOC_CONF ?= thp:always,metadata_thp:always
endif

# Each run is a short-lived thread that allocates heavily. Keeping its pages for the next run is 4 % faster.
SIM_ALLOCATOR = MIMALLOC_PURGE_DELAY=-1
# `campaign` runs fastest. `sim` builds in half the time and runs 1.5 times slower; `sim-quick`, a quarter and 10 times.
SIM_PROFILE ?= $(shell [ "$(N)" -le 20 ] && echo sim-quick || echo campaign)
# Parallel runs: one per CPU, or one in all when tracing.
JOBS ?= $(if $(filter-out 0,$(TRACE)),1,$(shell getconf _NPROCESSORS_ONLN))
# With mutants compiled in but not enabled, one build serves all of CI.
export SIM_CFG ?= --cfg madsim
SIM = $(SIM_ALLOCATOR) RUSTFLAGS="$(SIM_CFG)" cargo run --profile $(SIM_PROFILE) --target-dir target/sim -p detcd-sim --bin detcd-sim --
SIM_GUIDED = program="$$(./sim/guided.sh)" && $(SIM_ALLOCATOR) "$$program"
# The same build as that of `campaign`.
SIM_MUTANTS = $(SIM_ALLOCATOR) RUSTFLAGS="--cfg madsim --cfg mutants" cargo run --profile campaign --target-dir target/sim -p detcd-sim --bin detcd-sim --

# Injected bugs that clients can observe, on one member and in a cluster.
KV_BUGS = ReadBeforeReplay ReportBeforeSync RowsBeforeIndex OwnMatchAtAppend SerializableBehind LeaseHeaderCurrent
KV_BUGS_BETWEEN = ReadWithoutQuorum
KV_BUG = $(SIM_MUTANTS) --kind $(1) --mutant $(2) --seed 1 --count $(3) --jobs 2 --overrides trouble=50 --history target/sim/mutants/$(2) --only-broken | grep -E '^[0-9]+ passed' || true

.DEFAULT_GOAL := build
.PHONY: help run cluster embed-example build build-quick install package test check fix sim sim-test sim-coverage report-check \
  mutants model model-large model-explore porcupine porcupine-mutants fuzz fuzz-coverage conformance conformance-etcd \
  build-failpoints failpoints-test robustness \
  conformance-test upstream-tests clients corpus crash-test store-damage crash-images full-disk-test memory-drill upgrade-drill \
  backup-drill lease-drill lock-drill sick-drill overload-drill preflight-drill recipes-drill bench-overload bench-sick proxy-drill alert-test alert-drill deploy-test install-test bench bench-kubernetes bench-smoke bench-startup same-answers second-opinion-mutants \
  second-opinion kills full-disks model-larger start-times explore programs bench-raft bench-sick
.PHONY: release release-test release-check deny portable-test macos-check test-quick check-extras mutants-scripted memory-limit-test
.PHONY: docs pictures campaign campaign-test mutants-sample soak soak-mutants twin sim-twin command-reference
.PHONY: kubernetes-tests antithesis mutants-random conformance-build

help:
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } /^[a-z-]+:.*## / { printf "  %-18s %s\n", $$1, $$2 }' Makefile

# One cargo call, so that shared libraries are built once.
bench bench-kubernetes bench-overload bench-sick bench-smoke bench-startup: PROGRAMS += detcd-bench

##@ Build and run

run: build-quick ## Start one member (ARGS: its flags)
	$(BUILT)/detcd $(ARGS)

cluster: build-quick ## Start three local members (DIRECTORY, PORT)
	./tests/cluster.sh $(BUILT)/detcd $(DIRECTORY) $(PORT)

embed-example: ## Run an embedded member with the etcd-client crate (needs protoc)
	cargo run --manifest-path server/embed/example/Cargo.toml --target-dir target/embed-example

build: ## Build the release programs (GUIDED=1: profile-guided, needs llvm-tools)
	$(if $(PREBUILT),@true,cargo build --release $(addprefix -p ,$(sort $(PROGRAMS) $(if $(IS_GUIDED),detcd-bench))))
	$(if $(IS_GUIDED),./bench/guided.sh $(RELEASE))

build-quick: ## Build unoptimized programs, for trying out
	cargo build --profile $(PROFILE) -p detcd-ctl -p detcd-server
	@echo 'For detcdctl and detcdutl: export PATH="$(BUILT):$$PATH"'

install: build ## Install programs, man pages, completions and a systemd unit (PREFIX, DESTDIR)
	./deploy/install.sh $(RELEASE) "$(PREFIX:~/%=$(HOME)/%)" "$(DESTDIR)$(PREFIX:~/%=$(HOME)/%)"

package: build ## Build the same as a tarball, and the debug info as another (PACKAGES)
	./deploy/package.sh $(RELEASE) "$(PACKAGES)"

release: ## Build portable tarballs, Debian packages and images (ARCHITECTURES, ARTIFACTS; see docs/releases.md)
	python3 -B deploy/release/release.py "$(ARTIFACTS)" $(ARCHITECTURES)

##@ Develop

test: ## Run all tests that need only Rust and a C compiler
	RUSTC_WRAPPER="$${RUSTC_WRAPPER:-$(CURDIR)/tests/rustc.sh}" cargo test --workspace --exclude detcd-sim

# Selecting one package would change the features of its dependencies, and so rebuild them.
test-quick: ## Run one SUITE of tests without optimization (a test binary, or lib; ONLY: a name filter)
	cargo test --profile test-quick --workspace --exclude detcd-sim $(if $(filter-out lib,$(SUITE)),--test $(SUITE),--lib) -- $(ONLY)

check: deny ## Check dependencies, formatting, clippy, rustdoc, the Raft API and the tidy rules
	cargo fmt --all --check
	$(if $(IS_LINTED),cargo clippy --workspace --exclude detcd-sim --all-targets -- -D warnings)
	cargo clippy --workspace --exclude detcd-sim --bin detcd --features detcd-core/serde,detcd-server/failpoints,detcd-io/portable -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --workspace --exclude detcd-sim --features detcd-core/serde --no-deps --quiet
	./core/tests/raft_api.sh
	cargo test --workspace --exclude detcd-sim --test tidy

check-extras: ## Type-check the fuzz targets, and detcd-embed without its default features
	RUSTFLAGS="--cfg fuzzing" cargo check --locked --manifest-path fuzz/Cargo.toml --target-dir target/fuzz-check
	cargo clippy -p detcd-embed --no-default-features -- -D warnings

deny: ## Check the licences, bans, duplicates and advisories of dependencies (needs cargo-deny)
	./tests/deny.sh

portable-test: ## Test real members on the fallbacks for systems other than Linux
	cargo test --workspace --exclude detcd-sim --features detcd-io/portable --test process -- kills lease watch maintenance compaction import snapshot leadership --skip disks::full --skip installed_snapshot

macos-check: ## Type-check the programs for macOS on arm64 (needs zig, and rustup target add aarch64-apple-darwin)
	./tests/macos/check.sh

release-check: ## Lint the release scripts and the GitHub workflow (needs mypy, shellcheck and actionlint)
	mypy --strict --cache-dir target/mypy sim/campaign.py sim/random_mutants docs/site bench/*.py deploy/release tests/deploy/command_reference.py tests/deploy/test_release.py tests/deploy/test_kubeadm.py tests/deploy/test_operators.py tests/deploy/test_chart*.py tests/deploy/node/*.py
	mypy --strict --ignore-missing-imports --cache-dir target/mypy tests/clients/python/twin_driver.py
	shellcheck tests/clients/install.sh deploy/*.sh deploy/release/*.sh deploy/release/debian/p* tests/deny.sh tests/macos/*.sh tests/rustc.sh sim/tests/mutants-sample.sh tests/deploy/node/*.sh
	actionlint

docs: ## Build the manual as a site in target/docs, and check its links (needs mdBook and npm)
	RUSTFLAGS="--cfg madsim --cfg mutants" cargo build --profile sim --target-dir target/sim -p detcd-sim --bin detcd-sim
	$(SIM_ALLOCATOR) python3 docs/site/build.py target/sim/sim/detcd-sim "$(COMMIT)"

pictures: build ## Take the manual's pictures of the status page and of endpoint status (needs Chromium)
	python3 docs/site/pictures.py $(RELEASE)

fix: ## Format, and apply the fixes that clippy suggests
	cargo fmt --all
	cargo clippy --workspace --exclude detcd-sim --all-targets --fix --allow-dirty

##@ Simulate and verify (docs/internals)

sim: ## Simulate N seeds of a KIND from SEED (OVERRIDES, JOBS, REPORT, TRACE, HISTORY, MUTANT, TWICE)
	$(if $(and $(MUTANT),$(GUIDED)),$(error GUIDED=1 is for the product as it is, not for a MUTANT))
	$(if $(MUTANT),$(SIM_MUTANTS) --mutant $(MUTANT),$(if $(GUIDED),$(SIM_GUIDED),$(SIM))) --kind $(KIND) --seed $(SEED) --count $(N) --jobs $(JOBS) --commit "$(COMMIT)" $(if $(OVERRIDES),--overrides $(OVERRIDES)) $(if $(filter-out 0,$(REPORT)),--report) $(if $(filter-out 0,$(TRACE)),--trace) $(if $(filter-out 0,$(TWICE)),--check-determinism) $(if $(HISTORY),--history $(HISTORY))

sim-test: ## Run the simulator's tests and crash-point sweeps (SWEEP_STRIDE; ARGS: for cargo test)
	$(if $(IS_LINTED),RUSTFLAGS="$(SIM_CFG)" cargo clippy --profile sim --target-dir target/sim -p detcd-sim --all-targets -- -D warnings)
	$(if $(IS_LINTED),RUSTFLAGS="$(SIM_CFG)" RUSTDOCFLAGS="$(SIM_CFG) -D warnings" cargo doc --profile sim --target-dir target/sim -p detcd-sim --no-deps --quiet)
	RUSTFLAGS="$(SIM_CFG)" cargo test --profile sim --target-dir target/sim -p detcd-sim $(ARGS)

sim-twin: ## Compare N seeds from SEED with and without the automatic policies (CONTROL=1: without them twice; TRACE)
	$(SIM_ALLOCATOR) RUSTFLAGS="$(SIM_CFG)" SEED=$(SEED) TWINS=$(N) CONTROL=$(or $(CONTROL),0) TRACE=$(or $(TRACE),0) cargo test --profile sim --target-dir target/sim -p detcd-sim --test scenarios twin::drawn -- --nocapture

sim-coverage: ## Measure the line coverage of core in simulation (needs nightly)
	./sim/tests/coverage.sh

report-check: ## Check the simulator's HTML report in a browser (needs Chromium)
	./sim/tests/report-check.sh

mutants: ## Search for the injected bugs of a KIND, and update the scoreboard (SEARCHES)
	$(SIM_MUTANTS) --kind $(KIND) --commit "$(COMMIT)" --jobs $(JOBS) --searches $(SEARCHES) --scoreboard docs/internals/scoreboard.md

mutants-sample: SIM_CFG = --cfg madsim --cfg mutants
mutants-sample: ## Search for nine injected bugs, chosen by SEED
	./sim/tests/mutants-sample.sh $(SEED) env $(SIM)

mutants-random: ## Check that the tests kill a SAMPLE of cargo-mutants' mutants; resumes (SEED, JOBS, ONLY; needs cargo-mutants)
	PYTHONPATH=sim $(SIM_ALLOCATOR) python3 -B -m random_mutants --seed $(SEED) --count $(SAMPLE) --jobs $(JOBS) --only '$(value ONLY)' $(ARGS)

campaign: ## Run fresh seeds, mutants and fuzzers for HOURS in total; resumes (JOBS, ONLY; needs nightly and cargo-fuzz)
	$(SIM_ALLOCATOR) python3 -B sim/campaign.py --hours $(HOURS) --jobs $(JOBS) --only '$(ONLY)' $(ARGS)

campaign-test: ## Test the campaign's scheduler, and the runner of random mutants
	PYTHONPATH=sim python3 -B -m unittest discover --buffer sim/tests

mutants-scripted: ## Check that the scripted scenarios detect their injected bugs
	RUSTFLAGS="--cfg madsim --cfg mutants" cargo test --profile sim-quick --target-dir target/sim-mutants -p detcd-sim --test scenarios -- --nocapture $$(cat sim/scripted-mutants.txt)

model: ## Model-check Raft and its mutants with Stateright (ARGS: for cargo test)
	RUSTFLAGS="--cfg mutants --cfg verify" cargo test --target-dir target/model -p detcd-core --test raft_model $(ARGS)

model-large: ## Check the models that are too large for CI
	RUSTFLAGS="--cfg mutants --cfg verify" cargo test --target-dir target/model -p detcd-core --test raft_model -- --ignored --nocapture --test-threads 1

model-explore: ## Browse a MODEL at ADDRESS
	MODEL=$(MODEL) ADDRESS=$(ADDRESS) cargo run -p detcd-core --example explore

porcupine: ## Check simulated histories for linearizability (needs Go)
	rm -rf target/sim/history
	nice env $(SIM) --kind engine --seed $(SEED) --count 8 --jobs 2 --history target/sim/history
	nice env $(SIM) --kind cluster --seed $(SEED) --count 6 --jobs 2 --history target/sim/history
	cd tests/conformance && nice go run ./cmd/secondopinion ../../target/sim/history

porcupine-mutants: ## Check that Porcupine detects the injected bugs that clients can see
	rm -rf target/sim/mutants
	for bug in $(KV_BUGS); do $(call KV_BUG,engine,$$bug,6); done; for bug in $(KV_BUGS_BETWEEN); do $(call KV_BUG,cluster,$$bug,90); done
	cd tests/conformance && go run ./cmd/secondopinion -bugs $(KV_BUGS:%=../../target/sim/mutants/%) $(KV_BUGS_BETWEEN:%=../../target/sim/mutants/%)

fuzz: ## Fuzz target T for TIME seconds (needs nightly and cargo-fuzz)
	./fuzz/run.sh $(T) $(TIME)

fuzz-coverage: ## Measure the line coverage of the fuzz corpora
	./fuzz/coverage.sh

##@ Compare with etcd (needs Go)

conformance: ## Run conformance-etcd and porcupine
	$(MAKE) --no-print-directory -j 2 conformance-etcd porcupine

conformance-etcd: build conformance-test ## Send the same requests to detcd and etcd 3.7.5 (SEED, SEEDS, OPS)
	cd tests/conformance && go run ./cmd/conformance -detcd $(RELEASE)/detcd -seed $(SEED) -ops $(OPS) -seeds $(SEEDS)

conformance-build: ## Compile the harness and etcd ahead of the targets that need them
	cd tests/conformance && go build ./... go.etcd.io/etcd/server/v3 go.etcd.io/etcd/etcdctl/v3 go.etcd.io/etcd/etcdutl/v3 && go vet ./...

conformance-test: ## Test the conformance harness itself
	cd tests/conformance && ! gofmt -l cmd internal | grep . && go vet ./... && go test -count=1 ./...

build-failpoints: ## Build the programs with failpoints, in target/failpoints
	$(if $(PREBUILT),@true,cargo build --release --target-dir $(FAILPOINTS_BUILD) -p detcd-ctl -p detcd-server --features detcd-server/failpoints)

failpoints-test: build-failpoints ## Test the failpoint API, and crashes that the robustness suite leaves out
	cd tests/conformance && DETCD_WITH_FAILPOINTS=$(WITH_FAILPOINTS)/detcd go test -count=1 ./internal/upstream

robustness: build-failpoints ## Run etcd's robustness suite until RUNS scenarios pass (ONLY, JOBS, ARGS; needs unshare and ip)
	cd tests/conformance && go run ./cmd/drill robustness -detcd $(WITH_FAILPOINTS)/detcd -jobs $(JOBS) $(if $(RUNS),-runs $(RUNS)) $(if $(ONLY),-only '$(ONLY)') $(ARGS)

upstream-tests: build-failpoints ## Run etcd's own e2e tests (ONLY: a regular expression; PROXY=1: through grpc-proxy; needs unshare and ip)
	cd tests/conformance && go run ./cmd/drill upstream -detcd $(WITH_FAILPOINTS)/detcd $(if $(filter 1,$(PROXY)),-proxy) $(if $(ONLY),-only '$(ONLY)')

kubernetes-tests: build ## Run Kubernetes' storage and CRD tests against etcd, then detcd (ONLY: packages; ARGS)
	cd tests/conformance && go run ./cmd/drill kubernetes -detcd $(RELEASE)/detcd -only '$(value ONLY)' $(ARGS)

antithesis: build ## Run etcd's Antithesis workload under the soak test's faults for MINUTES (SEED, ONLY, CONTROL, ARGS; needs root)
	cd tests/conformance && go run ./cmd/drill antithesis -detcd $(RELEASE)/detcd -seed $(SEED) -duration $(MINUTES)m -only '$(ONLY)' $(if $(filter-out 0,$(CONTROL)),-control) $(ARGS)

clients: build ## Test clients in other languages, with TLS and RBAC (CLIENTS)
	cd tests/conformance && go build -o bin/etcdctl go.etcd.io/etcd/etcdctl/v3
	./tests/clients/run.sh $(RELEASE)/detcd tests/conformance/bin/etcdctl target/clients $(CLIENTS)

corpus: ## Regenerate the golden files that etcd writes
	cd tests/conformance && go run ./cmd/conformance make-corpus -out ../../tests/golden/wal
	cd tests/conformance && go run ./cmd/conformance make-directories -out ../../tests/golden/etcd
	cd tests/conformance && go run ./cmd/conformance make-peer-corpus -out ../../tests/golden/peer

##@ Test real processes

# An unoptimized leader is too slow for the renewals of an etcd follower, whose clients then lose leases.
soak: PREVIOUS_PROFILE = release
soak: build ## Inject overlapping faults for MINUTES (SEED, ONLY, ARGS; MIXED=1: with etcd and PREVIOUS; needs root and weed)
	$(if $(IS_MIXED),$(BUILD_PREVIOUS))
	cd tests/conformance && go run ./cmd/drill soak -detcd $(RELEASE)/detcd -seed $(SEED) -duration $(MINUTES)m -only '$(ONLY)' $(if $(IS_MIXED),$(WITH_PREVIOUS)) $(ARGS)

twin: build ## Find clients that do worse than on etcd, for MINUTES (SEED, LIBRARIES, CONTROL, ARGS; ONLY: pinned situations; needs root)
	cd tests/conformance && go run ./cmd/drill twin -detcd $(RELEASE)/detcd -seed $(SEED) -duration $(MINUTES)m -only '$(value ONLY)' $(if $(LIBRARIES),-libraries $(LIBRARIES)) $(if $(filter-out 0,$(CONTROL)),-control) $(ARGS)

soak-mutants: ## Check that the soak test fails on binaries with an injected bug
	$(if $(PREBUILT),@true,RUSTFLAGS="--cfg mutants" cargo build --release --target-dir target/mutants -p detcd-ctl -p detcd-server)
	./tests/conformance/soak-mutants.sh $(abspath $(or $(PREBUILT),target/mutants/release))/detcd

crash-test: ## Kill a loaded member KILLS times
	KILLS=$(KILLS) cargo test -p detcd-server --test process kills_under_load -- --nocapture

store-damage: ## Damage real stores DAMAGES times, starting at SEED
	DAMAGES=$(DAMAGES) SEED=$(SEED) cargo test -p detcd-server --test process store_damage::campaign -- --nocapture

crash-images: ## Cut the power CUTS times at each disk call of the store and WAL
	CRASH_IMAGES=$(CUTS) cargo test -p detcd-io --test crash_images -- --nocapture

full-disk-test: ## Fill loop-mounted disks at FILLS random moments (FILE_SYSTEM; needs root)
	FILLS=$(FILLS) SEED=$(SEED) FILE_SYSTEM=$(FILE_SYSTEM) cargo test -p detcd-server --test process disks::full -- --nocapture

memory-drill: build ## Stress the memory budget (ONLY; SCALE multiplies sizes and skips etcd)
	cd tests/conformance && go run ./cmd/drill memory -detcd $(RELEASE)/detcd $(if $(SCALE),-scale $(SCALE) -with-etcd=false) $(if $(ONLY),-only $(ONLY))

memory-limit-test: ## Fill members in real cgroups of MIB under the directory CGROUP (KEY_BYTES)
	MEMORY_CGROUP=$(or $(CGROUP),$(error set CGROUP)) MEMORY_LIMIT_MIB=$(or $(MIB),128) cargo test --workspace --exclude detcd-sim --test process memory_limit::

proxy-drill: build ## Measure grpc-proxy beside etcd's, or run KUBE_APISERVER through it
	cd tests/conformance && go run ./cmd/drill proxy -detcd $(RELEASE)/detcd $(if $(KUBE_APISERVER),-kube-apiserver $(abspath $(KUBE_APISERVER)))

backup-drill: build ## Kill the uploader ROUNDS times, lose all data and restore (ONLY, PREVIOUS_PROGRAM; needs weed from SeaweedFS, and azurite-blob)
	cd tests/conformance && go run ./cmd/drill backup -detcd $(RELEASE)/detcd -kills $(ROUNDS) $(if $(ONLY),-only $(ONLY)) -previous "$(PREVIOUS_PROGRAM)"

upgrade-drill: build ## Upgrade from etcd and the PREVIOUS detcd under load, and roll back (ONLY)
	$(BUILD_PREVIOUS)
	cd tests/conformance && go run ./cmd/drill upgrade -detcd $(RELEASE)/detcd $(WITH_PREVIOUS) $(if $(ONLY),-only $(ONLY))

lease-drill: build ## Renew many leases through restarts, slow disks and slow links, beside etcd (ONLY, ARGS)
	cd tests/conformance && go run ./cmd/drill leases -detcd $(RELEASE)/detcd $(if $(ONLY),-only $(ONLY)) $(ARGS)

lock-drill: build ## Retry Lock and Campaign with short deadlines for MINUTES, while the leader changes (ARGS)
	cd tests/conformance && go run ./cmd/drill locks -detcd $(RELEASE)/detcd -duration $(MINUTES)m $(ARGS)

sick-drill: build ## Measure what clients see of a slow disk or a broken link on one member, beside etcd (ONLY, ARGS)
	cd tests/conformance && go run ./cmd/drill sick -detcd $(RELEASE)/detcd $(if $(ONLY),-only '$(ONLY)') $(ARGS)

overload-drill: build ## Offer more load than members can serve, beside etcd (ONLY, ARGS; needs root)
	cd tests/conformance && go run ./cmd/drill overload -detcd $(RELEASE)/detcd $(if $(ONLY),-only '$(ONLY)') $(ARGS)

preflight-drill: build ## Replay the WALs of etcd 3.5, 3.6 and 3.7 with detcdutl preflight (ONLY: a version; REVISIONS)
	cd tests/conformance && go run ./cmd/drill preflight -detcd $(RELEASE)/detcd $(if $(ONLY),-only $(ONLY)) $(if $(REVISIONS),-revisions $(REVISIONS))

recipes-drill: build ## Run the code of docs/recipes.md through lost leases and compactions
	cd tests/conformance && go run ./cmd/drill recipes -detcd $(RELEASE)/detcd

alert-test: ## Test the alert rules (needs promtool)
	promtool check config deploy/monitoring/prometheus.yml
	promtool test rules deploy/monitoring/alerts.test.yml

alert-drill: build alert-test ## Fire the alerts with real faults (ONLY; needs Prometheus, jsonnet and strace)
	cd tests/conformance && go run ./cmd/drill alerts -detcd $(RELEASE)/detcd $(if $(ONLY),-only $(ONLY))

command-reference: build ## Generate docs/reference/commands.md from the help of the tools
	page="$$(PATH="$(RELEASE):$$PATH" python3 -B tests/deploy/command_reference.py)" && printf '%s\n' "$$page" >docs/reference/commands.md

deploy-test: build ## Test the systemd and container files and the Helm chart (PARTS)
	./tests/deploy/run.sh $(RELEASE) $(PARTS)

release-test: ## Install and run the ARTIFACTS of make release (needs root and dnsmasq)
	ARTIFACTS="$(abspath $(ARTIFACTS))" SYSROOTS="$(abspath $(or $(RELEASE_TOOLCHAIN),$(PORTABLE)/toolchain))" ./tests/deploy/run.sh "$(or $(dir $(lastword $(sort $(wildcard $(PORTABLE)/*/release/detcd)))),$(error run make release first))" release $(PARTS)

install-test: ## Test make install, make package and cargo install (WITH_CARGO)
	./tests/install.sh

##@ Benchmark

bench: build ## Compare with ETCD, and update docs/performance.md (ROUNDS, DATASET, ONLY); with ROWS or OUT, only write a report
ifeq ($(if $(ETCD),$(ROWS)$(OUT),no etcd),)
	$(PUBLISH) $(if $(ONLY),--only $(ONLY))
else
	mkdir -p $(dir $(BENCH_REPORT))
	$(RELEASE)/detcd-bench --detcd $(RELEASE)/detcd --floor $(RELEASE)/detcd-floor $(if $(ETCD),--etcd $(ETCD)) --rounds $(ROUNDS) $(if $(ROWS),--rows '$(ROWS)') $(if $(DATASET),--dataset $(DATASET)) --out $(BENCH_REPORT)
endif

bench-sick: build ## Repeat the part of make bench that has a sick member (needs Go)
	$(PUBLISH) --only sick

bench-overload: build ## Repeat the part of make bench that overloads members (needs Go and root)
	$(PUBLISH) --only overload

bench-kubernetes: build ## Imitate Kubernetes (ETCD, NODES: 5000 or 100000, ROWS, OUT, ARGS: see detcd-bench --help)
	$(RELEASE)/detcd-bench --detcd $(RELEASE)/detcd $(if $(ETCD),--etcd $(ETCD)) --rows '$(or $(ROWS),kubernetes load)' $(if $(NODES),--profile $(NODES)) $(if $(OUT),--out $(OUT)) $(ARGS)

bench-smoke: build ## Check that the benchmark runs
	PYTHONPATH=bench python3 -B -m unittest discover bench/tests
	$(RELEASE)/detcd-bench --detcd $(RELEASE)/detcd --floor $(RELEASE)/detcd-floor $(if $(ETCD),--etcd $(ETCD)) --smoke

bench-startup: build ## Time N starts of a three-member cluster (ETCD, BUSY)
	$(RELEASE)/detcd-starts --detcd $(RELEASE)/detcd $(if $(ETCD),--etcd $(ETCD)) --rounds $(N) $(if $(BUSY),--busy $(BUSY))

bench-raft: ## Compare the Raft library with raft-rs
	cargo run --release --manifest-path bench/raft/Cargo.toml --target-dir target/bench-raft

# Former names.
same-answers: conformance-etcd
second-opinion-mutants: porcupine-mutants
second-opinion: porcupine
kills: crash-test
full-disks: full-disk-test
model-larger: model-large
start-times: bench-startup
explore: model-explore
programs: build-quick
