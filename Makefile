# Every target sets up what it needs; nothing is asked.
#   make lab [ARGS="--nodes 5"]   a cluster on this machine, until Ctrl-C
#   make programs                 what runs on a node, agent and plugin, in target/programs; make
#                                 build: the tools for tests and benchmarks as well
#   make test                     everything, real packets included (root or sudo);
#                                 ARGS="faults:: chaos::": what has one of these in its name
#   make e2e [SHORT=1]            the manifest on Kubernetes 1.34 (root or sudo); SHORT: briefly
#   make e2e KUBERNETES=1.20      on the oldest supported version; KUBERNETES=DIR: on the binaries in
#                                 DIR; PROXY=iptables: kube-proxy's mode; FAMILY=4 or 6: single stack
#   make release-check [ARGS="upgrade msrv"]   the checks that are too slow for .ci/run; hours
#   make bench                    both of these, one after the other:
#   make bench-attach             ADD and DEL against the kernel and the reference plugins
#   make bench-datapath           packets between pods, against other ways to wire two nodes
#   make bench-detach             DEL of a pod that has had traffic, with and without an API server
#   make bench-check [RENEW=1]    has anything become slower than the baseline?
#   make bench-ui                 what the page and the list of flows cost
#   make bench-policy             what 10,000 policies over 10,000 pods cost
#   make bench-scale [ARGS="mesh --nodes 10,100"]   up to 5,000 nodes; docs/scale/
#   make bench-scale ARGS=plots   draws the curves anew, of what was measured
#   make fuzz TARGET=wire SECONDS=60   a fuzz target, led by coverage; TARGET=all for all
#   make sim [SECONDS=180]        clusters under faults, simulated; SEEDS, NODES, SEED, SCHEDULE;
#                                 LONG=1: built for speed first
#   make sim-mutants              broken on purpose: does the simulator notice?
#   make test-encryption          packets through WireGuard, on Debian's kernel in a virtual machine
#   make test-kernels             data plane tests on Linux 5.10 and 6.1, in a virtual machine
#   make test-cards               the fast path over emulated network cards, with their real drivers
#   make test-arm64               the same programs on an emulated Raspberry Pi
#   make test-upgrade [FROM=v0.1.0]   the version before beside this one; FROM: revision or directory
#   make image [ARCH=arm64]       the container image, in target/image; ARCH="amd64 arm64": one
#                                 for both kinds of machines
#   make push IMAGE=registry.example.com/weft   builds the image, pushes it, and sets it in the
#                                 manifests; ARCH as above; ARGS: options of `skopeo copy`
#   make release [IMAGE=ghcr.io/OWNER/weft]   everything a version consists of: image, manifest,
#                                 chart, packages; in target/release-VERSION
#   make version NEW=0.2.0        another version, wherever it is named
#   make fmt                      formats the code
#   make scripts                  shellcheck, zizmor for the workflows of GitHub; format, lints and
#                                 types of the page
#   make pictures                 those of docs/ui.md, in a browser against a lab
#   make upgrade-fixture FROM=v0.1.0   keeps that version's files for later tests: at every release
#   make clean-lab                removes labs that were kept, or that a crash left
#   make verify                   format, lint, licences; changes nothing
#   make advisories               known faults of dependencies, by the list of RustSec
SHELL := bash
ARGS ?=
# Root has no sbin there after `su`, or from cron, and tests run `nft` and `sysctl`.
export PATH := $(PATH):/usr/sbin:/sbin
TRIPLE := $(shell rustc --print host-tuple 2>/dev/null)
# The programs, the plugin linked as it is shipped. Cargo's own directory is not asked: every
# `cargo test` puts a plugin there that starts slower (cni-shim/build.sh).
BIN := target/programs
export WEFT_BIN_DIR := $(CURDIR)/$(BIN)
# Where the programs of the tests are, the lab has them. Else it is built without optimization, in half
# the time.
LAB := $(if $(wildcard target/$(TRIPLE)/release/agent),programs,lab-programs)
export WEFT_CACHE ?= $(HOME)/.cache/weft
# Everything that tests run has overflow checks. Images and benchmarks are built without them.
export CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS ?= true
image push release: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := false
bench-%: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := false
# The same words everywhere, so that all is built once.
CARGO_TEST := cargo test --release --locked --workspace

# Root runs what touches networks; the build stays with whoever calls make.
ifeq ($(shell id -u),0)
SUDO :=
else
SUDO := sudo -E
export CARGO_TARGET_$(shell echo $(TRIPLE) | tr a-z- A-Z_)_RUNNER := sudo -E
endif

.PHONY: programs build lab lab-programs test sim sim-mutants e2e kubernetes bench fuzz image release version fmt lint scripts deny advisories verify clean-lab test-arm64 test-cards test-encryption test-upgrade upgrade-fixture
.PHONY: pictures bench-ui release-check test-kernels build-tests

# With --workspace, the crates have the same features as in `build`, and none is built twice.
programs: PROFILE := release
programs: MINUTES := ten
lab-programs: PROFILE := lab
lab-programs: MINUTES := six
programs lab-programs:
	@bash tests/setup.sh build
	@[ -e target/$(TRIPLE)/$(PROFILE)/agent ] || \
	    echo "The first build takes about $(MINUTES) minutes on two processors, and 1 GB of disk."
	cargo build --profile $(PROFILE) --locked --workspace --bin agent
	@mkdir -p target/$@
	@ln -f target/$(TRIPLE)/$(PROFILE)/agent target/$@
	@bash cni-shim/build.sh release target/$@/weft

build: programs
	cargo build --release --locked --workspace --bins
	@cd target/$(TRIPLE)/release && ln -f agent bench e2e-server weft-image $(CURDIR)/$(BIN)

build-tests: build
	$(CARGO_TEST) --no-run

lab:
	@bash tests/setup.sh lab
	@$(MAKE) --no-print-directory $(LAB)
	$(if $(filter lab-programs,$(LAB)),@echo "These agents are built quickly. Those of a release need less than half of the memory.")
	$(SUDO) target/$(LAB)/agent lab $(ARGS)

# Names go behind the `--`: before it, cargo takes one only.
test:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@skip=$$(bash tests/unsupported) && if cargo nextest --version >/dev/null 2>&1; then \
	    set -x; cargo nextest run --release --locked --workspace -- $(ARGS) $$skip; \
	else \
	    set -x; bash tests/run.sh '$(CARGO_TEST)' $(ARGS) $$skip; \
	fi

test-encryption: IN_VM := encryption:: nat::with_encryption
test-cards: IN_VM := fast_path::cards
test-cards: export VM_KERNEL ?= linux-image-6.12-amd64
test-cards: export VM_CARDS ?= virtio-net-pci e1000 e1000e vmxnet3
# One or two tests of each kernel interface that weft uses: a test takes 30 to 90 s under emulation.
test-kernels: IN_VM := dual_stack::over_an_ipv6_underlay services::services_of_kube_proxy \
    policy::truth_table_of_both_families takeover_undo::an_undo_restores \
    fast_path::both_families fast_path::for_an_agent_without_the_right fast_path::closing:: \
    fast_path::marks::busy_connections fast_path::mtu:: fast_path::policy::a_policy_resets \
    fast_path::tracking::an_idle_connection
test-kernels: export VM_MODULES := bridge veth vxlan sch_ingress cls_bpf nf_conntrack_netlink \
    nft_chain_nat nft_compat nft_ct nft_fib_inet nft_limit nft_log nft_masq nft_nat nft_reject_inet
test-kernels: IGNORED :=
test-kernels: SUITES := bullseye bookworm
IGNORED := --ignored
# The kernel of this machine may lack WireGuard. ARGS=in_the_clear: what has this in its name.
test-encryption test-cards test-kernels:
	@bash tests/setup.sh test
	@bash tests/setup.sh vm
	@$(MAKE) --no-print-directory build
	@program=$$($(CARGO_TEST) --test system --no-run --message-format=json-render-diagnostics | \
	        sed -n '/"kind":\["test"\]/s/.*"executable":"\([^"]*\)".*/\1/p') && \
	    [ -n "$$program" ] && for suite in $(or $(SUITES),""); do \
	        VM_SUITE=$$suite bash tests/vm/run.sh bash -xc '"$$@" $$(bash tests/unsupported)' - \
	            "$$program" $(or $(ARGS),$(IN_VM)) $(IGNORED) --nocapture --test-threads 1 || exit; \
	    done

# ARGS: options of `agent lab`.
test-arm64: ARM64 := target/aarch64-unknown-linux-gnu/release
test-arm64: export CARGO_BUILD_TARGET := aarch64-unknown-linux-gnu
test-arm64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER := aarch64-linux-gnu-gcc
test-arm64: export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_MUSL_LINKER := aarch64-linux-gnu-gcc
test-arm64:
	@bash tests/setup.sh aarch64
	@bash tests/setup.sh vm-arm64
	@rustup target add $(CARGO_BUILD_TARGET) >/dev/null 2>&1 || :
	cargo build --release --locked -p weft-agent --bins
	@bash cni-shim/build.sh release $(ARM64)/weft
	VM_ARCH=arm64 bash tests/vm/run.sh bash tests/vm/lab.sh $(ARM64) $(ARGS)

# The programs of the version before are built once, into WEFT_CACHE.
test-upgrade:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@previous=$$(bash tests/upgrade/previous $(FROM)) && set -x && WEFT_PREVIOUS_BIN_DIR=$$previous \
	    $(CARGO_TEST) --test system -- \
	    upgrade:: --include-ignored --nocapture --test-threads 1 $(ARGS)

# Keeps files as a version writes them, for tests/tests/system/upgrade_state.rs: at every release.
upgrade-fixture:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@previous=$$(bash tests/upgrade/previous $(FROM)) && set -x && WEFT_PREVIOUS_BIN_DIR=$$previous \
	    WEFT_FIXTURE=$(or $(NAME),$(FROM),baseline) $(CARGO_TEST) --test system -- \
	    --ignored --exact --nocapture upgrade_state::record

pictures: UI := ui::pictures
bench-ui: UI := ui::costs ui::live ui::large ui::flows::fifty
pictures bench-ui:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	$(CARGO_TEST) --test system -- $(UI) --include-ignored --nocapture --test-threads 1

# Without SEEDS, as many as SECONDS allow. A failure prints how to replay it.
# With LONG=1 the build takes minutes more, which pays in a run of hours.
sim:
	@bash tests/setup.sh build
	@SIM_SEEDS="$(SEEDS)" SIM_NODES="$(NODES)" SIM_SEED="$(SEED)" SIM_SCHEDULE="$(SCHEDULE)" \
	    SIM_SECONDS="$(or $(SECONDS),$(if $(SEEDS),,$(or $(SIM_SECONDS),180)))" \
	    $(if $(LONG),cargo test --profile sim --locked -p weft-sim,$(CARGO_TEST)) \
	    --lib -- --ignored --exact --nocapture tests::sim

sim-mutants:
	@bash tests/setup.sh build
	bash tests/mutants/run.sh $(ARGS)

# Kubernetes is installed once, into WEFT_CACHE; with KUBERNETES=DIR, only what that directory lacks.
# E2E=e2e_harness: only whether Kubernetes itself works here, with the reference plugins.
e2e kubernetes: export WEFT_KUBERNETES = $(or $(filter 1.20 1.34,$(KUBERNETES)),$(abspath $(KUBERNETES)))
e2e: export WEFT_E2E_PROXY = $(PROXY)
e2e: export WEFT_E2E_FAMILY = $(FAMILY)
# The tests with kubeadm or Helm need a current Kubernetes.
e2e: E2E ?= e2e $(if $(filter 1.20,$(KUBERNETES)),--skip e2e::kubeadm --skip k3s)
e2e:
	@bash tests/kubernetes/check "$(KUBERNETES)" "$(PROXY)" "$(FAMILY)"
	@bash tests/kubernetes/build
	@$(MAKE) --no-print-directory build
	$(BIN)/weft-image --bin-dir $(BIN) --out-dir target/image-e2e
	WEFT_IMAGE=$(CURDIR)/target/image-e2e/weft-docker.tar WEFT_E2E_SHORT=$(SHORT) \
	    $(CARGO_TEST) --test system -- \
	    $(E2E) --ignored --nocapture --test-threads 1 $(ARGS)

# Installs what `e2e` needs.
kubernetes:
	@bash tests/kubernetes/build

# In turn, also with -j: they would measure each other.
bench:
	@$(MAKE) --no-print-directory bench-attach
	@$(MAKE) --no-print-directory bench-datapath

# How agent and plugin are built counts for how long an attach takes, and for the memory of an
# agent: these measure the ones of a release. Some parts of `scale` have no agents.
WITHOUT_AGENTS := $(filter mesh kernel quic plots,$(ARGS))
AS_SHIPPED := attach check $(if $(WITHOUT_AGENTS),$(if $(filter agents living,$(ARGS)),scale),scale)
$(AS_SHIPPED:%=bench-%): export WEFT_BIN_DIR := $(CURDIR)/target/$(TRIPLE)/dist

bench-%:
	@bash tests/setup.sh $(if $(filter check,$*),bench,test)
	@$(MAKE) --no-print-directory build
	$(if $(filter $(AS_SHIPPED),$*),@IMAGE_PROFILE=dist $(MAKE) --no-print-directory image)
	$(if $(filter check,$*),$(SUDO) $(BIN)/bench attach)
	$(if $(filter check,$*),$(SUDO) env ROUNDS="$(or $(ROUNDS),9)" $(BIN)/bench datapath)
	$(if $(filter policy,$*),$(BIN)/bench compile)
	$(SUDO) env RENEW="$(RENEW)" $(BIN)/bench $(patsubst policy,packets,$*) $(ARGS)

# Bash counts in SECONDS, so make's own name for it stays out of the environment.
fuzz: TARGET ?= all
fuzz:
	@bash tests/setup.sh fuzz
	@bash tests/fuzz/run.sh $(TARGET) $(or $(SECONDS),60)

image:
	@bash tests/setup.sh build
	@bash deploy/image/build.sh $(ARCH)

.PHONY: push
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

version:
	@bash deploy/release/version $(NEW)

fmt:
	cargo fmt --all
	bash agent/page/check fmt

lint:
	cargo fmt --all --check
	cargo clippy $(CLIPPY) --locked --workspace --all-targets -- -D warnings

deny:
	cargo deny --locked check licenses bans sources

# The scripts, the workflows of GitHub, and the page.
scripts:
	@bash tests/setup.sh scripts
	shellcheck --severity=warning $$(git ls-files | xargs grep -lE '^#!.*[ /](ba)?sh$$')
	bash tests/pypi zizmor==1.32.0 zizmor --offline --quiet .github/workflows
	bash agent/page/check

# No part of `verify`: what fails here may be news of the day, with nothing changed.
advisories:
	cargo deny --locked check advisories

verify: lint deny

clean-lab:
	$(SUDO) target/$(LAB)/agent lab --down
