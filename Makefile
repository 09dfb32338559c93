# Every target installs what it needs, without prompting.
#   make demo                     run a sample shop on this machine, with a map in the browser, until Ctrl-C
#   make lab [ARGS="--nodes 5"]   run a cluster on this machine until Ctrl-C
#   make programs                 build the agent and the CNI plugin, in target/programs
#   make build                    the same, plus the Docker driver, the kubectl plugin and the tools for tests
#   make test                     run all tests, including those with real packets (root or sudo);
#                                 ARGS="faults:: chaos::" selects tests by name
#   make smoke                    send real packets through every feature, on the lab's build
#   make test-quick ARGS=policy::   run system tests on an unoptimized, incremental build
#   make stress [ARGS=policy::]   provoke flaky system tests with new seeds, few ephemeral ports and CPU
#                                 load; options: ROUNDS, PORTS, LOAD, THREADS
#   make test-engines             all tests with Docker, podman and Nomad, on Docker 20.10, 26 and the
#                                 newest version; DOCKER=trixie: only on that Debian suite's version
#   make e2e [SHORT=1]            test the manifest on Kubernetes 1.34 (root or sudo); SHORT: a brief run;
#                                 JOBS=2: two tests at a time, with nextest
#   make e2e KUBERNETES=1.20      on the oldest supported version; KUBERNETES=DIR: on the binaries in
#                                 DIR; PROXY=iptables: kube-proxy's mode; FAMILY=4 or 6: single stack
#   make e2e-upgrade [FROM=v0.1.0]   upgrade, roll back and remove weft on Kubernetes, with all features
#   make release-check [ARGS="upgrade msrv"]   run the checks that are too slow for .ci/run; takes hours
#   make bench                    run bench-attach, then bench-datapath
#   make bench-attach             CNI ADD and DEL latency, compared with the bare kernel operations
#                                 and the reference plugins
#   make bench-datapath           pod and Service traffic, compared with other ways to connect two nodes
#   make bench-apps               Redis, PostgreSQL and nginx behind Services, compared with plain routes
#   make bench-detach             CNI DEL of a pod that has had traffic, with and without an API server
#   make bench-check [RENEW=1]    check for performance regressions against the baseline
#   make bench-compare FROM=v0.1.0   CNI ADD and pod-to-pod traffic, compared with that version
#   make bench-memory             memory and idle CPU time of the image's agent, with an API server and pods
#   make bench-ui                 overhead of the web UI and of listing flows
#   make bench-load-balancer      the load balancer with 1,000 addresses, and the cost of its forwarding modes
#   make bench-multicast          multicast, compared with a bridge that floods over VXLAN
#   make bench-docker             Docker containers on weft, compared with Swarm's overlay; DOCKER as above
#   make bench-names              how fast container names spread, and their cost up to 10,000 names
#   make bench-policy             overhead of 10,000 network policies over 10,000 pods
#   make bench-services [ARGS=scaling]   the service proxy, compared with kube-proxy and at scale
#   make bench-scale [ARGS="mesh --nodes 10,100"]   scale to 5,000 nodes; results in docs/reference/scale/
#   make bench-scale ARGS=plots   redraw the plots from the stored results
#   make fuzz TARGET=wire SECONDS=60   coverage-guided fuzzing; TARGET=all runs every target
#   make sim [SECONDS=180]        simulate clusters with fault injection; options: SEEDS, NODES, SEED,
#                                 SCHEDULE; LONG=1: use a build optimized for speed
#   make soak [SECONDS=3600]      random changes and faults on real agents, compared with a model;
#                                 SEED=17 replays one run
#   make sim-mutants              check that the simulator detects deliberately injected bugs
#   make test-encryption          WireGuard tests, on Debian's kernel in a VM
#   make test-kernels             eBPF and data plane tests on Linux 5.10 and 6.1, in a VM
#   make test-host-vm             the Debian package and Docker with udev, AppArmor and cgroup v2, in a VM
#   make test-cards               fast path tests on emulated NICs, with their real drivers
#   make test-arm64               run the arm64 binaries on an emulated Raspberry Pi CPU
#   make test-upgrade [FROM=v0.1.0]   run the previous version alongside this one; FROM: a revision or
#                                 a directory
#   make image [ARCH=arm64]       build the container image, in target/image; ARCH="amd64 arm64": a
#                                 multi-arch image
#   make push IMAGE=registry.example.com/weft   build the image, push it, and set it in the
#                                 manifests; ARCH as above; ARGS: options for `skopeo copy`
#   make release [IMAGE=ghcr.io/OWNER/weft]   build all release artifacts (image, manifest, chart,
#                                 packages), in target/release-VERSION
#   make version NEW=0.2.0        set the version everywhere it appears
#   make bpf                      format the eBPF programs' C, and rebuild the committed object
#   make bpf-check                check that the object matches the C, and lint the C; changes nothing
#   make reference                regenerate the reference of variables, commands and metrics in docs/
#   make fmt                      format the code
#   make scripts                  run shellcheck, zizmor (GitHub workflows), and the web UI's format,
#                                 lint and type checks
#   make pictures                 take the screenshots of the README and the manual, in a browser against labs
#   make upgrade-fixture FROM=v0.1.0   record that version's state files for later upgrade tests; run
#                                 it for every release
#   make clean-lab                remove labs that were kept, or left behind by a crash
#   make verify                   check formatting, lints and licenses; changes nothing
#   make advisories               check dependencies against the RustSec advisory database
SHELL := bash
ARGS ?=
# After `su` or under cron, root's PATH lacks sbin, and the tests run `nft` and `sysctl`.
export PATH := $(PATH):/usr/sbin:/sbin
TRIPLE := $(shell rustc --print host-tuple 2>/dev/null)
# The binaries, with the plugin linked as it is shipped. Cargo's output directory is not used,
# because every `cargo test` puts a plugin there that starts more slowly (cni-shim/build.sh).
BIN := target/programs
export WEFT_BIN_DIR := $(CURDIR)/$(BIN)
# The lab reuses the release build if there is one. Otherwise it gets an unoptimized build, which
# takes half the time.
LAB := $(if $(wildcard target/$(TRIPLE)/release/agent),programs,lab-programs)
export WEFT_CACHE ?= $(HOME)/.cache/weft
export WEFT_DOCKER ?= $(firstword $(DOCKER))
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

# Binaries that change network state run as root. The build runs as the invoking user.
ifeq ($(shell id -u),0)
SUDO :=
else
SUDO := sudo -E
export CARGO_TARGET_$(shell echo $(TRIPLE) | tr a-z- A-Z_)_RUNNER := sudo -E
endif

.PHONY: programs build lab demo lab-programs test sim sim-mutants e2e kubernetes bench fuzz image release version fmt lint scripts deny advisories verify clean-lab test-arm64 test-cards test-encryption test-upgrade upgrade-fixture
.PHONY: e2e-upgrade soak pictures bench-compare bench-ui bench-load-balancer bench-memory bench-multicast bench-names release-check test-kernels test-quick smoke build-tests bpf bpf-check
.PHONY: engines test-engines test-host-vm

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

# Test filters go after the `--`, because cargo accepts only one before it.
# The seeds are fixed, so that a commit's result does not depend on chance. `make stress` varies them.
test: export WEFT_SEED ?= 1
test: export FUZZ_SEED ?= $(WEFT_SEED)
test: export PROPTEST_RNG_SEED ?= $(WEFT_SEED)
test:
	@bash tests/setup.sh test
	@$(ENGINES_IF_NEEDED)
	@$(MAKE) --no-print-directory build
	@skip=$$(bash tests/unsupported) && if cargo nextest --version >/dev/null 2>&1; then \
	    set -x; cargo nextest run --release --locked --workspace -- $(ARGS) $$skip; \
	else \
	    set -x; bash tests/run.sh '$(CARGO_TEST)' $(ARGS) $$skip; \
	fi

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

# Includes the tests that are too slow for `make test`. A failure on one version does not stop the others.
test-engines: SUITES := $(or $(DOCKER),bookworm trixie sid)
test-engines:
	@bash tests/setup.sh test
	@bash tests/engines/install $(SUITES)
	@$(MAKE) --no-print-directory build
	@failed=; for suite in $(SUITES); do echo "== Docker from $$suite"; \
	    WEFT_DOCKER=$$suite bash tests/run.sh '$(CARGO_TEST) --test system' \
	        $(or $(ARGS),docker::) --include-ignored --skip in_a_vm || failed+=" $$suite"; \
	done; [ -z "$$failed" ] || { echo "failed with Docker from$$failed" >&2; exit 1; }

.PHONY: stress
stress:
	@bash tests/setup.sh test
	@$(ENGINES_IF_NEEDED)
	@$(MAKE) --no-print-directory build-tests
	@skip=$$(bash tests/unsupported) && bash tests/stress $(CARGO_TEST) --test system -- $(ARGS) $$skip

.PHONY: reference
reference:
	@WEFT_WRITE_REFERENCE=1 $(MAKE) --no-print-directory test-quick ARGS=reference::

SMOKE := lab::three_nodes_six_pods dual_stack::over_an_ipv6_underlay services::services_of_kube_proxy \
    egress::only_listed_destinations fast_path::both_families first_packet::tcp::one_port \
    policy::every_field_and_every_pair service_proxy::frontends::every_client \
    load_balancer::forwarding::every_client load_balancer::egress::only_selected_pods \
    load_balancer::bgp::connections_survive_when_bird multicast::delivery::every_size \
    flow_history::the_dialed_address takeover::flannel_pods_migrate \
    ipv6_only::a_host_port detours::no_packet_is_relayed_twice diagnose::test::passes_on_a_healthy_cluster
smoke: export WEFT_BIN_DIR := $(CURDIR)/target/$(LAB)
smoke: PROFILE := $(if $(filter programs,$(LAB)),release,lab)
smoke:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory $(LAB)
	@skip=$$(bash tests/unsupported) && \
	    bash tests/run.sh 'cargo test --profile $(PROFILE) --locked --workspace --test system' $(SMOKE) $$skip

test-encryption: IN_VM := encryption:: nat::with_encryption addresses_move_with_encryption groups_work_with_encryption
test-host-vm: IN_VM := docker::host_daemons::in_a_vm
test-host-vm: export VM_MEMORY ?= 4G
test-host-vm: engines
test-cards: IN_VM := fast_path::cards
test-cards: export VM_KERNEL ?= linux-image-6.12-amd64
test-cards: export VM_CARDS ?= virtio-net-pci e1000 e1000e vmxnet3
# One or two tests for each kernel interface that weft uses: a test takes 30 to 90 s under
# emulation.
test-kernels: IN_VM := _program:: debug_info:: loading:: \
    dual_stack::over_an_ipv6_underlay services::services_of_kube_proxy \
    flow_history::check_and_audit multicast::isolation::policy multicast::delivery::every_size \
    policy::truth_table_of_both_families takeover_undo::an_undo_restores \
    fast_path::both_families fast_path::for_an_agent_without_the_right fast_path::closing:: \
    fast_path::nat::a_port fast_path::nat::a_forged fast_path::nat::without_an_agent \
    fast_path::marks::busy_connections fast_path::mtu:: fast_path::policy::a_policy_resets \
    fast_path::tracking::an_idle_connection service_proxy::frontends::every_client \
    service_proxy::frontends::unserved service_proxy::frontends::source_ranges \
    service_proxy::endpoints::session_affinity_spans first_packet::faults::connections_work \
    first_packet::tcp::one_port first_packet::tcp::conntrack_follows \
    load_balancer::modes::addresses_move_with_the_default load_balancer::forwarding::large_datagrams \
    return_path::large_datagrams return_path::pods_with_an_egress_ip return_path::a_pod_with_its_default \
    networks::isolation::a_path_for networks::isolation::containers_take \
    networks::isolation::networks_are_isolated_from
# Loading these on demand would use up the startup timeout of the first test's agents.
test-encryption test-host-vm test-kernels: export VM_MODULES := bridge veth vxlan sch_ingress cls_bpf \
    nf_conntrack_netlink nft_chain_nat nft_compat nft_ct nft_fib_inet nft_limit nft_log nft_masq \
    nft_nat nft_numgen nft_reject_inet nft_queue nfnetlink_queue nft_dup_ipv4 nft_dup_ipv6 \
    nft_fwd_netdev nft_hash nft_fib_ipv4 nft_fib_ipv6 nft_reject_ipv4 nft_reject_ipv6
# A host cannot load modules by name, as dockerd would.
test-host-vm: export VM_MODULES += br_netfilter
test-kernels: TEST_BINARIES := programs system
test-kernels: IGNORED :=
test-kernels: SUITES := bullseye bookworm
TEST_BINARIES := system
IGNORED := --ignored
# These run in a VM because the host kernel may lack WireGuard. ARGS filters tests by name, for
# example ARGS=in_the_clear.
test-encryption test-cards test-host-vm test-kernels:
	@bash tests/setup.sh test
	@bash tests/setup.sh vm
	@$(MAKE) --no-print-directory build
	@programs=$$($(CARGO_TEST) $(TEST_BINARIES:%=--test %) --no-run \
	        --message-format=json-render-diagnostics | \
	        sed -n '/"kind":\["test"\]/s/.*"executable":"\([^"]*\)".*/\1/p') && \
	    [ -n "$$programs" ] && for suite in $(or $(SUITES),""); do for program in $$programs; do \
	        VM_SUITE=$$suite bash tests/vm/run.sh bash -xc '"$$@" $$(bash tests/unsupported)' - \
	            "$$program" $(or $(ARGS),$(IN_VM)) $(IGNORED) --nocapture --test-threads 1 || exit; \
	    done; done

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

# The previous version's binaries are built once and cached in WEFT_CACHE.
test-upgrade: engines
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@previous=$$(bash tests/upgrade/previous $(FROM)) && set -x && WEFT_PREVIOUS_BIN_DIR=$$previous \
	    $(CARGO_TEST) --test system -- \
	    upgrade:: --include-ignored --nocapture --test-threads 1 $(ARGS) \
	    $$($$previous/agent --help | grep -q import-metallb || echo --skip upgrade::load_balancer) \
	    --skip upgrade::$$([ -x $$previous/weft-driver ] && echo networks || echo containers)::

# Records a version's state files for tests/tests/system/upgrade_state.rs. Run it for every release.
upgrade-fixture: engines
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@previous=$$(bash tests/upgrade/previous $(FROM)) && set -x && WEFT_PREVIOUS_BIN_DIR=$$previous \
	    WEFT_FIXTURE=$(or $(NAME),$(FROM),baseline) $(CARGO_TEST) --test system -- \
	    --ignored --exact --nocapture upgrade_state::record

pictures: TESTS := ui::pictures
bench-ui: TESTS := ui::costs ui::live ui::large ui::flows::fifty flow_history::costs ui::workloads::five_hundred
bench-load-balancer: TESTS := load_balancer::scale load_balancer::cpu_time
bench-multicast: TESTS := multicast::benchmark
bench-names: TESTS := names::benchmark
bench-memory: TESTS := footprint::memory
pictures bench-ui bench-load-balancer bench-memory bench-multicast bench-names:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	$(if $(filter bench-memory,$@),@IMAGE_PROFILE=dist $(MAKE) --no-print-directory image)
	$(CARGO_TEST) --test system -- $(TESTS) --include-ignored --nocapture --test-threads 1

# Without SEEDS, runs as many seeds as fit in SECONDS. A failure prints the command to replay it.
# LONG=1 adds minutes to the build, which pays off in a run of several hours.
sim:
	@bash tests/setup.sh build
	@SIM_SEEDS="$(SEEDS)" SIM_NODES="$(NODES)" SIM_SEED="$(SEED)" SIM_SCHEDULE="$(SCHEDULE)" \
	    SIM_SECONDS="$(or $(SECONDS),$(if $(SEEDS),,$(or $(SIM_SECONDS),180)))" \
	    $(if $(LONG),cargo test --profile sim --locked -p weft-sim,$(CARGO_TEST)) \
	    --lib -- --ignored --exact --nocapture tests::sim

soak:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	SOAK_SEED="$(SEED)" SOAK_SECONDS="$(SECONDS)" $(CARGO_TEST) --test system -- \
	    --ignored --nocapture --test-threads 3 soak::a_long_run

sim-mutants:
	@bash tests/setup.sh build
	bash tests/mutants/run.sh $(ARGS)

# Kubernetes is installed once, into WEFT_CACHE. With KUBERNETES=DIR, only binaries missing from DIR
# are installed. E2E=e2e_harness only checks that Kubernetes itself works on this machine, with the
# reference CNI plugins.
e2e kubernetes: export WEFT_KUBERNETES = $(or $(filter 1.20 1.34,$(KUBERNETES)),$(abspath $(KUBERNETES)))
e2e: export WEFT_E2E_PROXY = $(PROXY)
e2e: export WEFT_E2E_FAMILY = $(FAMILY)
# The tests with kubeadm, Helm, CronJobs or kube-proxy's nftables mode need a current Kubernetes.
e2e: E2E ?= e2e --skip e2e::lifecycle $(if $(filter 1.20,$(KUBERNETES)),--skip e2e::kubeadm --skip e2e::full_stack --skip e2e::helm --skip e2e::preflight --skip e2e::service_proxy --skip e2e::dead_node --skip e2e::fixed_addresses --skip e2e::tenant --skip least_privilege --skip domain_names --skip multicast --skip k3s)
e2e: ONE_BY_ONE = $(CARGO_TEST) --test system -- --ignored --nocapture --test-threads 1
e2e: IN_PARALLEL = cargo nextest run --release --locked --workspace --test system \
    --profile e2e --test-threads $(JOBS) --run-ignored only --
e2e:
	$(if $(JOBS),@cargo nextest --version >/dev/null)
	@bash tests/kubernetes/check "$(KUBERNETES)" "$(PROXY)" "$(FAMILY)"
	@bash tests/kubernetes/build
	@$(MAKE) --no-print-directory build
	$(BIN)/weft-image --bin-dir $(BIN) --out-dir target/image-e2e
	WEFT_IMAGE=$(CURDIR)/target/image-e2e/weft-docker.tar WEFT_E2E_SHORT=$(SHORT) \
	    $(if $(JOBS),$(IN_PARALLEL),$(ONE_BY_ONE)) $(E2E) $(ARGS)

e2e-upgrade:
	@previous=$$(bash tests/upgrade/previous $(FROM)) && \
	    WEFT_PREVIOUS_BIN_DIR=$$previous $(MAKE) --no-print-directory e2e E2E=e2e::lifecycle

# Installs what `e2e` needs.
kubernetes:
	@bash tests/kubernetes/build

# Sequential even with -j, because concurrent benchmarks would distort each other's results.
bench:
	@$(MAKE) --no-print-directory bench-attach
	@$(MAKE) --no-print-directory bench-datapath

# The build profile affects attach latency and the agent's memory use, so these benchmarks measure
# the binaries as shipped in a release. Some parts of `scale` run no agents.
WITHOUT_AGENTS := $(filter mesh kernel quic plots,$(ARGS))
AS_SHIPPED := attach check memory $(if $(WITHOUT_AGENTS),$(if $(filter agents living,$(ARGS)),scale),scale)
$(AS_SHIPPED:%=bench-%): export WEFT_BIN_DIR := $(CURDIR)/target/$(TRIPLE)/dist

# Both versions are built by the same script, so that only their sources differ.
# They share the cache of the upgrade tests, whose binaries have overflow checks.
bench-compare: CARGO_PROFILE_RELEASE_OVERFLOW_CHECKS := true
bench-compare:
	@bash tests/setup.sh test
	@$(MAKE) --no-print-directory build
	@previous=$$(bash tests/upgrade/previous $(FROM)) && \
	    current=$$(bash tests/upgrade/previous $(or $(TO),HEAD)) && set -x && \
	    $(SUDO) env WEFT_PREVIOUS_BIN_DIR=$$previous WEFT_BIN_DIR=$$current $(BIN)/bench compare

bench-services: kubernetes
bench-docker: engines

bench-%:
	@bash tests/setup.sh $(if $(filter check,$*),bench,test)
	$(if $(filter apps,$*),@bash tests/setup.sh apps)
	@$(MAKE) --no-print-directory build
	$(if $(filter $(AS_SHIPPED),$*),@IMAGE_PROFILE=dist $(MAKE) --no-print-directory image)
	$(if $(filter check,$*),$(SUDO) $(BIN)/bench attach)
	$(if $(filter check,$*),$(SUDO) env ROUNDS="$(or $(ROUNDS),9)" $(BIN)/bench datapath setups paths)
	$(if $(filter policy,$*),$(BIN)/bench compile)
	$(SUDO) env RENEW="$(RENEW)" $(BIN)/bench $(patsubst policy,packets,$*) $(ARGS)

# SECONDS is a special variable in bash, so the duration is passed as an argument, not through the
# environment.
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

bpf bpf-check:
	@bash tests/setup.sh bpf
	bash crates/bpf/c/build.sh $(if $(filter bpf-check,$@),--check)

fmt:
	cargo fmt --all
	bash crates/api/page/check fmt

lint:
	cargo fmt --all --check
	cargo clippy $(CLIPPY) --locked --workspace --all-targets -- -D warnings

deny:
	cargo deny --locked check licenses bans sources

# Lints the shell scripts, the GitHub workflows and the web UI.
scripts:
	@bash tests/setup.sh scripts
	shellcheck --severity=warning $$(git ls-files | xargs grep -lE '^#!.*[ /](ba)?sh$$')
	bash tests/pypi zizmor==1.32.0 zizmor --offline --quiet .github/workflows
	bash crates/api/page/check

# Not part of `verify`: a newly published advisory can fail it without any change to the code.
advisories:
	cargo deny --locked check advisories

verify: lint deny

clean-lab:
	$(SUDO) target/$(LAB)/agent lab --down
