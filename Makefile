## Every target installs what it needs, without prompting. CONTRIBUTING.md has all options.
##
## make demo                   run a sample shop on this machine, with a map in the browser
## make lab [ARGS=--help]      run a cluster on this machine; `make clean-lab` removes leftovers
## make build                  build all binaries, in target/programs
##
## make smoke                  run the unit tests, and send real packets through every feature
## make test [ARGS=policy::]   run all tests that need no VM and no Kubernetes, or those named
## make test SUITE=e2e         run another suite; `make suites` lists them
## make test-quick ARGS=…      run system tests on an incremental build, while you edit
## make bench [NAME=check]     run a benchmark of docs/reference/performance.md
## make fuzz [TARGET=wire]     run coverage-guided fuzzing
##
## make fmt, make verify       format the code; check its format, lints and licenses
## make bpf, make reference    regenerate the eBPF objects; the reference and the man pages
## make book                   build the manual, in target/book
##
## make image [ARCH=arm64]     build the container image, in target/image
## make push IMAGE=REGISTRY/weft   also push it, and set it in the manifests
## make version NEW=0.4.0      set the version everywhere
## make release-check          run the suites of the release tier; resumes where it stopped
## make weekly-check           the same for the weekly tier, which takes many hours
## make release                build all release files, in target/release-VERSION
SHELL := bash
ARGS ?=
# After `su` or under cron, root's PATH lacks sbin, and the tests run `nft` and `sysctl`.
export PATH := $(PATH):/usr/sbin:/sbin
TRIPLE := $(shell rustc --print host-tuple 2>/dev/null)
# The binaries, with the plugin linked as it is shipped. Cargo's output directory is not used,
# because every `cargo test` puts a plugin there that starts more slowly (cni-shim/build.sh).
BIN := target/programs
export WEFT_BIN_DIR := $(CURDIR)/$(if $(filter bench-memory,$(SUITE)),target/$(TRIPLE)/dist,$(BIN))
# The lab reuses the release build if there is one. Otherwise it gets an unoptimized build, which
# takes half the time.
LAB := $(if $(wildcard target/$(TRIPLE)/release/agent),programs,lab-programs)
export WEFT_CACHE ?= $(HOME)/.cache/weft
export WEFT_DOCKER ?= $(firstword $(DOCKER))
export WEFT_COMMIT := $(or $(WEFT_COMMIT),$(shell bash deploy/release/commit))
# Everything that tests run has overflow checks. Images and benchmarks are built without them.
export CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS ?= true
image push release: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := false
bench-%: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := false
export RUSTC_WRAPPER ?= $(CURDIR)/.cargo/rustc-wrapper
# Benchmarks that are written as tests must be optimized. Cargo ignores a change of the wrapper, but it
# builds them separately anyway, because they have no overflow checks.
bench-%: RUSTC_WRAPPER :=
# All targets use the same cargo options, so that nothing is built twice.
CARGO_TEST := cargo test --release --locked --workspace
# The arguments that select the tests of SUITE, for the `run-` targets of tests/suites.
SELECTION = $$(bash tests/suite arguments $(SUITE) $(E2E) $(ARGS))
HAS_NEXTEST = $(shell cargo nextest --version 2>/dev/null)
# $(call RUN_TESTS,CARGO OPTIONS) is followed by the arguments for the test executables.
RUN_TESTS = $(if $(HAS_NEXTEST),cargo nextest run --locked --workspace $(subst --profile,--cargo-profile,$1) --,\
    bash tests/run.sh 'cargo test --locked --workspace $1')

# Binaries that change network state run as root. The build runs as the invoking user.
ifeq ($(shell id -u),0)
SUDO :=
else
SUDO := sudo -E
# Some tests run cargo, and sudo's own PATH lacks the user's Rust toolchain.
export CARGO_TARGET_$(shell echo $(TRIPLE) | tr a-z- A-Z_)_RUNNER := $(SUDO) --preserve-env=PATH
endif

.PHONY: programs build lab demo test suites bench book image release version scripts fuzz kubernetes engines

# With --workspace, the crates have the same features as in `build`, and none is built twice.
programs: PROFILE := release
programs: MINUTES := ten
lab-programs: PROFILE := lab
lab-programs: MINUTES := six
programs lab-programs:
	@bash tests/setup.sh build
	@[ -e target/$(TRIPLE)/$(PROFILE)/agent ] || \
	    echo "The first build takes about $(MINUTES) minutes on two cores and needs 1 GB of disk space."
	cargo build --profile $(PROFILE) --locked --workspace --bin agent
	@mkdir -p target/$@
	@ln -f target/$(TRIPLE)/$(PROFILE)/agent target/$@
	@bash cni-shim/build.sh release target/$@/weft

build: programs
	cargo build --release --locked --workspace --bins
	@cd target/$(TRIPLE)/release && ln -f agent bench e2e-server kubectl-weft weft-driver weft-image $(CURDIR)/$(BIN)

help:
	@sed -n 's/^## \?//p' Makefile

build-tests: build
	$(CARGO_TEST) --no-run

# The link gives the commands that the lab prints the same short path with either build.
lab demo:
	@bash tests/setup.sh lab
	@$(MAKE) --no-print-directory $(LAB)
	$(if $(filter lab-programs,$(LAB)),@echo "These agents are unoptimized builds. Release builds use less than half the memory.")
	@ln -sf $(LAB)/agent target/agent
	$(SUDO) target/agent lab $(if $(filter demo,$@),--demo )$(ARGS)

# Installs what the tests with container engines need.
engines:
	@bash tests/engines/install

# On a machine that cannot get the engines, `tests/unsupported` reports their tests as skipped.
ENGINES_IF_NEEDED := $(if $(findstring docker,$(or $(ARGS),docker)),\
    ! bash tests/engines/install --check 2>/dev/null || bash tests/engines/install,:)

test:
	+@$(if $(filter bench-%,$(SUITE)),$(MAKE) --no-print-directory,bash tests/suite run) $(or $(SUITE),default)

suites:
	@bash tests/suite list
	@echo tools: && bash tests/suite list tool | sed 's/^/  /'

check-suites:
	@bash tests/suite check $(CARGO_TEST) --quiet --tests --

# Short names for `make test SUITE=…`.
smoke stress sim soak e2e-upgrade pictures reference upgrade-fixture \
bench-components bench-firewall bench-load-balancer bench-memory bench-multicast bench-names bench-ui:
	+@bash tests/suite run $@
test-%:
	+@bash tests/suite run $*
e2e:
	+@SHORT="$(SHORT)" bash tests/suite run e2e$(if $(filter 1.20,$(KUBERNETES)),-oldest)

test-setup:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build $(NEEDS)

# The seeds are fixed, so that a commit's result does not depend on chance. `make stress` varies them.
run-tests run-smoke: export WEFT_SEED ?= 1
run-tests run-smoke: export FUZZ_SEED ?= $(WEFT_SEED)
run-tests run-smoke: export PROPTEST_RNG_SEED ?= $(WEFT_SEED)
run-tests: test-setup
	@$(ENGINES_IF_NEEDED)
	@skip=$$(bash tests/unsupported) && $(call RUN_TESTS,--release) $(SELECTION) $$skip

run-with-new-seed:
	@WEFT_SEED=$$SRANDOM $(MAKE) --no-print-directory run-tests

run-serially: test-setup
	$(CARGO_TEST) --tests -- $(SELECTION) --nocapture --test-threads 1

# Builds only what the system tests run. The benchmarks and unit tests would be rebuilt after almost
# every edit.
test-quick: QUICK := --config .cargo/quick.toml --release --locked --workspace
test-quick: export WEFT_SEED ?= 1
test-quick: export WEFT_BIN_DIR := $(CURDIR)/target/quick
test-quick:
	@bash tests/setup.sh test
	@$(ENGINES_IF_NEEDED)
	cargo build $(QUICK) --bin agent --bin weft --bin kubectl-weft --bin e2e-server \
	    --bin weft-driver --bin weft-image --test system
	@mkdir -p $(WEFT_BIN_DIR)
	@cd target/$(TRIPLE)/release && ln -f agent weft kubectl-weft e2e-server weft-driver weft-image $(WEFT_BIN_DIR)
	@skip=$$(bash tests/unsupported) && \
	    bash tests/run.sh 'cargo test $(QUICK) --test system' $(ARGS) $$skip

# A failure on one version does not stop the others.
run-engines: SUITES := $(or $(DOCKER),bookworm trixie sid)
run-engines: test-setup
	@bash tests/engines/install $(SUITES)
	@failed=; for suite in $(SUITES); do echo "== Docker from $$suite"; \
	    WEFT_DOCKER=$$suite bash tests/run.sh '$(CARGO_TEST) --test system' $(SELECTION) || failed+=" $$suite"; \
	done; [ -z "$$failed" ] || { echo "failed with Docker from$$failed" >&2; exit 1; }

run-stress: test-setup
	@$(ENGINES_IF_NEEDED)
	$(CARGO_TEST) --test system --no-run
	@skip=$$(bash tests/unsupported) && bash tests/stress $(CARGO_TEST) --test system -- $(SELECTION) $$skip

# Reuses the build of `make demo`.
run-smoke: export WEFT_BIN_DIR := $(CURDIR)/target/$(LAB)
run-smoke: PROFILE := $(if $(filter programs,$(LAB)),release,lab)
run-smoke:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory $(LAB)
	@skip=$$(bash tests/unsupported) && \
	    $(call RUN_TESTS,--profile $(PROFILE) --lib) $$skip && \
	    $(call RUN_TESTS,--profile $(PROFILE) --test system) $(SELECTION) $$skip

# Loading these on demand would use up the startup timeout of the first test's agents.
run-in-vm: export VM_MODULES := $(filter-out $(VM_WITHOUT),bridge veth vxlan sch_ingress cls_bpf \
    nf_conntrack_netlink nft_chain_nat nft_compat nft_ct nft_fib_inet nft_limit nft_log nft_masq \
    nft_nat nft_numgen nft_reject_inet nft_queue nfnetlink_queue nft_dup_ipv4 nft_dup_ipv6 \
    nft_fwd_netdev nft_hash nft_fib_ipv4 nft_fib_ipv6 nft_reject_ipv4 nft_reject_ipv6 nft_socket $(MODULES))
run-in-vm: TEST_BINARIES ?= system
run-in-vm: test-setup
	@bash tests/setup.sh vm
	@programs=$$($(CARGO_TEST) $(TEST_BINARIES:%=--test %) --no-run \
	        --message-format=json-render-diagnostics | \
	        sed -n '/"kind":\["test"\]/s/.*"executable":"\([^"]*\)".*/\1/p') && \
	    [ -n "$$programs" ] && for suite in $(or $(SUITES),""); do for program in $$programs; do \
	        VM_SUITE=$$suite bash tests/vm/run.sh bash -xc '"$$@" $$(bash tests/unsupported)' - \
	            "$$program" $(SELECTION) --nocapture --test-threads 1 || exit; \
	    done; done

# ARGS: options of `agent lab`.
run-arm64: ARM64 := target/aarch64-unknown-linux-gnu/release
run-arm64: export CARGO_BUILD_TARGET := aarch64-unknown-linux-gnu
run-arm64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER := aarch64-linux-gnu-gcc
run-arm64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_MUSL_LINKER := aarch64-linux-gnu-gcc
run-arm64:
	@bash tests/setup.sh aarch64
	@bash tests/setup.sh vm-arm64
	@rustup target add $(CARGO_BUILD_TARGET) >/dev/null 2>&1 || :
	cargo build --release --locked -p weft-agent --bins
	@bash cni-shim/build.sh release $(ARM64)/weft
	VM_ARCH=arm64 bash tests/vm/run.sh bash tests/vm/lab.sh $(ARM64) $(ARGS)

# The previous version's binaries are built once and cached in WEFT_CACHE.
run-upgrade: export WEFT_FIXTURE = $(or $(NAME),$(FROM),baseline)
run-upgrade: engines test-setup
	@previous=$$(bash tests/upgrade/previous $(FROM)) && WEFT_PREVIOUS_BIN_DIR=$$previous \
	    $(CARGO_TEST) --test system -- $(SELECTION) $$(bash tests/unsupported $$previous) --nocapture --test-threads 1

# A failure with one version does not stop the others.
upgrade-older:
	@failed=; for version in $$(grep -v '^#' tests/upgrade/versions | sed '$$d'); do \
	    $(MAKE) --no-print-directory test SUITE=upgrade FROM=$$version || failed+=" $$version"; \
	done; [ -z "$$failed" ] || { echo "the upgrade failed from$$failed" >&2; exit 1; }

# Without SEEDS, runs as many seeds as fit in SECONDS. A failure prints the command to replay it.
# LONG=1 adds minutes to the build, which pays off in a run of several hours.
run-sim:
	@bash tests/setup.sh build
	@SIM_SEEDS="$(SEEDS)" SIM_NODES="$(NODES)" SIM_SEED="$(SEED)" SIM_SCHEDULE="$(SCHEDULE)" \
	    SIM_SECONDS="$(or $(SECONDS),$(if $(SEEDS),,$(or $(SIM_SECONDS),180)))" \
	    $(if $(LONG),cargo test --profile sim --locked -p weft-sim,$(CARGO_TEST)) \
	    --lib -- $(SELECTION) --exact --nocapture

run-soak: test-setup
	SOAK_SEED="$(SEED)" SOAK_SECONDS="$(or $(SECONDS),$(SOAK_SECONDS))" $(CARGO_TEST) --test system -- \
	    $(SELECTION) --nocapture --test-threads 4

sim-mutants:
	@bash tests/setup.sh build
	bash tests/mutants/run.sh $(ARGS)

# Kubernetes is installed once, into WEFT_CACHE. With KUBERNETES=DIR, only binaries missing from DIR
# are installed.
run-e2e kubernetes: export WEFT_KUBERNETES = $(or $(filter 1.20 1.34,$(KUBERNETES)),$(abspath $(KUBERNETES)))
run-e2e: export WEFT_E2E_PROXY = $(PROXY)
run-e2e: export WEFT_E2E_FAMILY = $(FAMILY)
run-e2e: ONE_BY_ONE = $(CARGO_TEST) --test system -- --nocapture --test-threads 1
run-e2e: IN_PARALLEL = cargo nextest run --release --locked --workspace --test system \
    --profile e2e --test-threads $(JOBS) --
run-e2e:
	@bash tests/kubernetes/check "$(KUBERNETES)" "$(PROXY)" "$(FAMILY)"
	@bash tests/kubernetes/build
	@$(MAKE) --no-print-directory test-setup
	$(BIN)/weft-image --bin-dir $(BIN) --out-dir target/image-e2e
	WEFT_IMAGE=$(CURDIR)/target/image-e2e/weft-docker.tar WEFT_E2E_SHORT=$(SHORT) \
	    $(if $(and $(JOBS),$(HAS_NEXTEST)),$(IN_PARALLEL),$(ONE_BY_ONE)) $(SELECTION)

run-e2e-upgrade:
	@previous=$$(bash tests/upgrade/previous $(FROM)) && \
	    WEFT_PREVIOUS_BIN_DIR=$$previous $(MAKE) --no-print-directory run-e2e

# Installs what `e2e` needs.
kubernetes:
	@bash tests/kubernetes/build

# Sequential even with -j, because concurrent benchmarks would distort each other's results.
bench:
	@$(MAKE) --no-print-directory -j1 $(addprefix bench-,$(if $(filter command,$(origin NAME)),$(NAME),attach datapath))

# The build profile affects attach latency and the agent's memory use, so these benchmarks measure
# the binaries as shipped in a release. Some parts of `scale` run no agents.
WITHOUT_AGENTS := $(filter mesh kernel quic plots,$(ARGS))
AS_SHIPPED := attach $(if $(WITHOUT_AGENTS),$(if $(filter agents living,$(ARGS)),scale),scale)
$(AS_SHIPPED:%=bench-%): export WEFT_BIN_DIR := $(CURDIR)/target/$(TRIPLE)/dist

# Both versions are built by the same script, so that only their sources differ.
# They share the cache of the upgrade tests, whose binaries have overflow checks.
bench-check bench-compare: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := true
bench-compare: test-setup
	@previous=$$(bash tests/upgrade/previous $(FROM)) && \
	    current=$$(bash tests/upgrade/previous $(or $(TO),HEAD)) && set -x && \
	    $(SUDO) env WEFT_PREVIOUS_BIN_DIR=$$previous WEFT_BIN_DIR=$$current $(BIN)/bench compare

# Cargo's own output directory has the plugin as tests/upgrade/previous links it.
bench-check: build
	@bash tests/setup.sh bench
	@previous=$$(bash tests/upgrade/previous $(FROM)) && \
	    $(SUDO) env WEFT_PREVIOUS_BIN_DIR=$$previous WEFT_BIN_DIR=$(CURDIR)/target/$(TRIPLE)/release \
	    ROUNDS="$(or $(ROUNDS),13)" RENEW="$(RENEW)" $(BIN)/bench check

bench-apps bench-services bench-stack: kubernetes
bench-docker: engines

bench-%:
	@bash tests/setup.sh test
	$(if $(filter apps,$*),@bash tests/setup.sh apps)
	@$(MAKE) --no-print-directory build
	$(if $(filter $(AS_SHIPPED),$*),@IMAGE_PROFILE=dist $(MAKE) --no-print-directory image)
	$(if $(filter policy,$*),$(BIN)/bench compile)
	$(SUDO) $(if $(filter apps,$*),bash tests/with-packages apps) $(BIN)/bench $(patsubst policy,packets,$*) $(ARGS)

# SECONDS is a special variable in bash, so the duration is passed as an argument, not through the
# environment.
fuzz: TARGET ?= all
fuzz:
	@bash tests/setup.sh fuzz
	@bash tests/fuzz/run.sh $(TARGET) $(or $(SECONDS),60)

image:
	@bash tests/setup.sh build
	@bash deploy/image/build.sh $(ARCH)

push:
	@IMAGE="$(IMAGE)" bash deploy/image/push.sh --check
	@bash tests/setup.sh push
	@$(MAKE) --no-print-directory image
	@IMAGE="$(IMAGE)" bash deploy/image/push.sh $(ARGS)

release:
	@bash tests/setup.sh release
	@IMAGE="$(IMAGE)" ARCH="$(ARCH)" bash deploy/release/build.sh

release-check:
	@bash tests/release-check $(ARGS)

weekly-check:
	@bash tests/release-check --tier weekly

version:
	@bash deploy/release/version $(NEW)

bpf bpf-check:
	@bash tests/setup.sh bpf
	bash crates/core/bpf/c/build.sh $(if $(filter bpf-check,$@),--check)

book:
	@bash tests/setup.sh release
	@bash docs/book/build

fmt:
	@bash tests/setup.sh lint
	cargo fmt --all
	bash crates/core/api/page/check fmt

lint:
	@bash tests/setup.sh lint
	cargo fmt --all --check
	cargo clippy $(CLIPPY) --locked --workspace --all-targets -- -D warnings

deny:
	cargo deny --locked check licenses bans sources

# Lints the shell scripts, the GitHub workflows, the Python scripts and the web UI.
scripts: PYTHON_SOURCES := docs/book .ci/local_runner
scripts:
	@bash tests/setup.sh scripts
	shellcheck --severity=warning $$(git ls-files | xargs grep -lE '^#!.*[ /](ba)?sh$$')
	bash tests/pypi zizmor==1.34.0 zizmor --offline --quiet .github/workflows
	bash tests/pypi ruff==0.17.9 ruff check --no-cache $(PYTHON_SOURCES)
	bash tests/pypi ruff==0.17.9 ruff format --no-cache --check $(PYTHON_SOURCES)
	bash tests/pypi mypy==2.5.0 mypy --strict --cache-dir target/mypy $(PYTHON_SOURCES)
	bash crates/core/api/page/check

# Not part of `verify`: a newly published advisory can fail it without any change to the code.
advisories:
	cargo deny --locked check advisories

verify: lint deny

clean-lab:
	$(SUDO) target/$(LAB)/agent lab --down
