//! The build, setup and CI scripts, on machines that lack some tools. Commands that are slow or
//! would change the machine are mocked.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::{env, fs, iter};

use anyhow::ensure;
use serde_json::Value;
use weft_testkit::TempDir;
use weft_tests::{Result, executables, manifest};

/// A directory of mock commands that log their calls. It is also the home and working directory.
pub(crate) struct MockMachine(pub TempDir);

impl MockMachine {
    pub(crate) fn new(tools: &[(&str, &str)]) -> Result<Self> {
        let own = Self(TempDir::new());
        // The mock of apt-get downloads no packages that `tests/setup.sh` could unpack here.
        for unpacked in ["firewalls", "daemons", "ssh"] {
            fs::create_dir_all(own.0.join(".cache/weft").join(unpacked))?;
        }
        let silent =
            ["apt-get", "sleep", "podman", "sysctl", "modprobe", "mount"].map(|tool| (tool, ""));
        let always = silent.into_iter().chain([("sudo", "exec \"$@\"")]);
        for (tool, body) in always.chain(tools.iter().copied()) {
            let log_call = format!("echo \"{tool} $*\" >>'{}'", own.0.join("calls").display());
            executables::write(&own.0.join(tool), &format!("#!/bin/sh\n{log_call}\n{body}\n"))?;
        }
        Ok(own)
    }

    /// Runs a script of this repository and returns its stdout.
    pub(crate) fn run(&self, script: &str, arguments: &[&str]) -> Result<String> {
        let inherited_path = env::var_os("PATH").unwrap_or_default();
        let path = iter::once(self.0.to_path_buf()).chain(env::split_paths(&inherited_path));
        // Background jobs inherit descriptor 9, so `output` waits for them too. A job that outlived
        // the mocks would run the real commands.
        let output = Command::new("bash")
            .args(["-c", "exec bash \"$@\" 9>&2", "-"])
            .arg(manifest::path(script))
            .args(arguments)
            .current_dir(&*self.0)
            .env("PATH", env::join_paths(path)?)
            .env("HOME", &*self.0)
            .env_remove("WEFT_CACHE")
            .stdin(Stdio::null())
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{script}: {}: {stderr}", output.status);
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the number of logged calls that contain `words`.
    pub(crate) fn calls(&self, words: &str) -> Result<usize> {
        let calls = fs::read_to_string(self.0.join("calls"))?;
        Ok(calls.split_inclusive('\n').filter(|line| line.contains(words)).count())
    }
}

#[test]
fn the_plugin_builds_without_musl_for_any_output_path() -> Result {
    let rustc = "case $2 in host-tuple) echo x-linux-gnu ;; *) echo /nowhere ;; esac";
    let tools = [("rustc", rustc), ("rustup", "exit 1"), ("cargo", "")];
    let machine = MockMachine::new(&tools)?;
    let cargo_dir = "target/x-linux-gnu/dist";
    fs::create_dir_all(machine.0.join(cargo_dir))?;
    // The image build uses cargo's own output path as the destination.
    let cargo_output = format!("{cargo_dir}/weft");
    fs::write(machine.0.join(&cargo_output), "the plugin")?;
    for file in [cargo_output.as_str(), "weft"] {
        machine.run("cni-shim/build.sh", &["dist", file])?;
        ensure!(fs::read_to_string(machine.0.join(file))? == "the plugin", "{file}");
    }
    Ok(())
}

#[test]
fn one_image_is_cross_built_for_two_architectures() -> Result {
    // Both cross compilers are installed. No toolchain has musl, so no plugin has to be copied.
    let rustc =
        "case $2 in host-tuple) echo riscv64gc-unknown-linux-gnu ;; *) echo /nowhere ;; esac";
    let rustup = "case $* in *musl) exit 1 ;; esac";
    let gcc = "echo /x/libc.a";
    let tools = [
        ("rustc", rustc),
        ("rustup", rustup),
        ("cargo", ""),
        ("weft-image", ""),
        ("gcc", gcc),
        ("aarch64-linux-gnu-gcc", gcc),
        ("x86_64-linux-gnu-gcc", gcc),
    ];
    let machine = MockMachine::new(&tools)?;
    machine.run("deploy/image/build.sh", &["amd64", "arm64"])?;
    ensure!(machine.calls("apt-get")? == 0, "no package should be installed");
    for one in ["x86_64", "aarch64"] {
        let triple = format!("{one}-unknown-linux-gnu");
        ensure!(machine.calls(&format!("rustup target add {triple}"))? == 1, "{one}");
        // The agent and the plugin.
        ensure!(machine.calls(&format!("--profile release --target {triple}"))? == 2, "{one}");
    }
    let (one, other) = ("target/x86_64-unknown-linux-gnu", "target/aarch64-unknown-linux-gnu");
    let both = format!("--bin-dir {one}/release --bin-dir {other}/release");
    ensure!(machine.calls(&both)? == 1, "expected one image");
    ensure!(
        machine.run("deploy/image/build.sh", &["sparc"]).is_err(),
        "an unsupported architecture was accepted"
    );

    // Simulates Debian's toolchain, without rustup. A missing target for the last architecture must
    // be reported before the first one is built.
    let rustup = "case $* in *aarch64*) exit 127 ;; esac";
    let tools = tools.map(|(tool, body)| (tool, if tool == "rustup" { rustup } else { body }));
    let machine = MockMachine::new(&tools)?;
    let error = machine.run("deploy/image/build.sh", &["amd64", "arm64"]).err();
    let message = error.map_or_default(|error| error.to_string());
    ensure!(message.contains("https://rustup.rs"), "{message}");
    ensure!(machine.calls("cargo build")? == 0, "no build may start");
    Ok(())
}

#[test]
fn setup_waits_for_the_apt_lock() -> Result {
    // The machine has no static C library.
    let gcc = ("gcc", "echo libc.a");
    let busy = "[ -e free ] || { touch free; echo 'E: Could not get lock /x' >&2; exit 100; }";
    let machine = MockMachine::new(&[gcc, ("cargo", ""), ("apt-get", busy)])?;
    machine.run("tests/setup.sh", &["build"])?;
    ensure!(machine.calls("apt-get -q update")? == 2, "the script must retry while apt is locked");
    ensure!(machine.calls("libc6-dev")? > 0, "the script must install the package");
    let machine = MockMachine::new(&[gcc, ("cargo", ""), ("apt-get", "exit 100")])?;
    ensure!(
        machine.run("tests/setup.sh", &["build"]).is_err(),
        "the failure of apt-get was ignored"
    );
    ensure!(machine.calls("apt-get")? == 1, "other apt errors must not be retried");
    Ok(())
}

#[test]
fn unsupported_kubernetes_options_are_rejected_before_the_build() -> Result {
    let prints_version = "echo Kubernetes v1.30.4";
    let machine =
        MockMachine::new(&[("kube-apiserver", prints_version), ("kube-proxy", prints_version)])?;
    let error_for = |directory: &str, proxy: &str, family: &str| -> String {
        let ran = machine.run("tests/kubernetes/check", &[directory, proxy, family]);
        ran.map_or_else(|error| error.to_string(), |_| String::new())
    };
    ensure!(error_for(".", "iptables", "dual").is_empty() && error_for("1.20", "", "").is_empty());
    ensure!(error_for("", "nftables", "dual").is_empty());
    for (arguments, word) in [
        ((".", "nftables", "4"), "1.31 or later, and this kube-proxy is 1.30"),
        (("1.20", "", "dual"), "1.21 or later, and this kube-apiserver is 1.20"),
        ((".", "ipvs", ""), "not ipvs"),
        ((".", "", "5"), "not 5"),
        (("elsewhere", "", ""), "no kube-apiserver in KUBERNETES=elsewhere"),
    ] {
        let message = error_for(arguments.0, arguments.1, arguments.2);
        ensure!(
            message.contains(word) && message.trim().lines().count() == 1,
            "{arguments:?}: {message}"
        );
    }
    Ok(())
}

#[test]
fn ci_runs_every_step_and_fails_if_any_step_fails() -> Result {
    let (cargo, micromamba) = (("cargo", "[ \"$*\" != 'deny --version' ]"), ("micromamba", ""));
    let machine = MockMachine::new(&[cargo, micromamba, ("make", "")])?;
    machine.run(".ci/run", &[])?;
    ensure!(machine.calls("conda-forge cargo-deny")? == 1);
    let checks = ["lint CLIPPY=--release", "scripts", "book", "bpf-check", "deny", "check-suites"];
    let change_tier = machine.run("tests/suite", &["list", "change"])?;
    let tests = change_tier.lines().filter_map(|line| match line.split(' ').next()? {
        "default" => Some("test".to_owned()),
        "smoke" => Some("smoke".to_owned()),
        suite => Some(format!("test SUITE={suite}")),
    });
    let builds = ["build-tests", "kubernetes"];
    for target in checks.into_iter().chain(builds).map(String::from).chain(tests) {
        ensure!(machine.calls(&format!("make {target}\n"))? == 1, "{target}");
        // 124 is the exit status of a timeout.
        let make = format!("[ \"$*\" != '{target}' ] || exit 124");
        let failing = MockMachine::new(&[cargo, micromamba, ("make", &make)])?;
        ensure!(failing.run(".ci/run", &[]).is_err(), "a failure of {target} is ignored");
        ensure!(failing.calls(&format!("make {target}\n"))? == 1, "{target} is retried");
    }
    Ok(())
}

#[test]
fn a_failed_ci_run_stops_its_background_jobs() -> Result {
    let make = "case $1 in
        lint) touch ~/started; /bin/sleep 60; echo survived >>~/calls ;;
        deny) until [ -e ~/started ]; do /bin/sleep 0.1; done; exit 1 ;;
    esac";
    let machine = MockMachine::new(&[("cargo", ""), ("make", make)])?;
    ensure!(machine.run(".ci/run", &[]).is_err(), "the failure is ignored");
    ensure!(machine.calls("survived")? == 0, "a background job outlived the run");
    Ok(())
}

#[test]
fn the_stages_that_github_runs_cover_every_step_of_ci() -> Result {
    let make_calls = |arguments: &[&str]| -> Result<BTreeSet<String>> {
        let machine = MockMachine::new(&[("cargo", ""), ("make", "")])?;
        machine.run(".ci/run", arguments)?;
        let calls = fs::read_to_string(machine.0.join("calls"))?;
        Ok(calls.lines().filter(|line| line.starts_with("make ")).map(String::from).collect())
    };
    let workflow: Value =
        serde_saphyr::from_str(&fs::read_to_string(manifest::path(".github/workflows/ci.yml"))?)?;
    let stages: Vec<String> =
        serde_json::from_value(workflow["jobs"]["run"]["strategy"]["matrix"]["stage"].clone())?;
    // A stage builds and installs what it needs on its own.
    let mut in_stages = BTreeSet::from(["make build-tests", "make kubernetes"].map(String::from));
    for stage in &stages {
        in_stages.extend(make_calls(&[stage])?);
        let failing = MockMachine::new(&[("cargo", ""), ("make", "exit 1")])?;
        ensure!(failing.run(".ci/run", &[stage]).is_err(), "a failure of {stage} is ignored");
    }
    ensure!(in_stages == make_calls(&[])?, "{in_stages:?}");
    ensure!(make_calls(&["checks", "typo"]).is_err(), "an unknown stage was accepted");
    Ok(())
}

#[test]
fn a_failed_test_is_not_retried() -> Result {
    let output = "failures:\n    a::b\n\ntest result: FAILED. 7 passed; 1 failed;\n\
                  error: 1 target failed:\n    `-p weft-tests --test system`";
    let cargo = format!("cat <<'END'\n{output}\nEND\nexit 101");
    let machine = MockMachine::new(&[("cargo", cargo.as_str())])?;
    ensure!(machine.run("tests/run.sh", &["cargo test"]).is_err());
    ensure!(machine.calls("cargo test")? == 1);
    // All tests of a binary share one process, and therefore its limit on open files.
    let limits = ("cargo", "[ $(ulimit -Sn) = $(ulimit -Hn) ]");
    MockMachine::new(&[limits])?.run("tests/run.sh", &["cargo test"]).map(drop)
}

/// What `apt-get indextargets` prints on Debian 12.
const DEBIAN_12_SOURCES: &str = "echo http://mirror.example/debian/ bookworm main";

#[test]
fn tests_with_container_engines_are_skipped_on_other_distributions() -> Result {
    let ubuntu = "echo http://mirror.example/ubuntu/ noble main";
    let tools = [("uname", "echo 7.0.1"), ("unshare", ""), ("micromamba", ""), ("apt-get", ubuntu)];
    let machine = MockMachine::new(&tools)?;
    ensure!(machine.run("tests/unsupported", &[])? == "--skip docker::\n");
    let error = machine.run("tests/engines/install", &[]).err();
    ensure!(error.is_some_and(|error| error.to_string().contains("need Debian 12")));
    Ok(())
}

#[test]
fn a_failed_download_of_an_engine_leaves_no_partial_installation() -> Result {
    let apt =
        format!("case $* in indextargets*) {DEBIAN_12_SOURCES} ;; *download*) exit 100 ;; esac");
    let machine = MockMachine::new(&[("apt-get", &apt), ("micromamba", "")])?;
    ensure!(machine.run("tests/engines/install", &[]).is_err(), "the failure was ignored");
    ensure!(!machine.0.join(".cache/weft/engines/runtime").exists());
    Ok(())
}

#[test]
fn only_tests_that_the_kernel_cannot_run_are_skipped() -> Result {
    for (release, legacy_status, expected) in [
        ("7.3.0", 0, ""),
        ("6.19.0", 0, ""),
        ("6.18.0", 0, "outside_the_linear_data"),
        ("6.12.9-amd64", 0, "outside_the_linear_data loading::production_capabilities"),
        (
            "6.6.0",
            0,
            "receivers::a_stream_that outside_the_linear_data loading::production_capabilities",
        ),
        (
            "6.1.0-50-amd64",
            0,
            "fast_path::underlay receivers::packets_that fast_path::ecn first_packet::external:: \
             recorded_rules:: receivers::a_stream_that decapsulate_program:: \
             loading::production_capabilities",
        ),
        (
            "5.10.0-32",
            0,
            "fast_path receivers::a_stream_that first_packet encapsulate_program:: learn_program:: \
             decapsulate_program:: loading::production_capabilities",
        ),
        ("7.0.1", 1, "iptables_legacy"),
    ] {
        let (uname, unshare) = (format!("echo {release}"), format!("exit {legacy_status}"));
        let machine = MockMachine::new(&[
            ("uname", &uname),
            ("unshare", &unshare),
            ("apt-get", DEBIAN_12_SOURCES),
            ("micromamba", ""),
        ])?;
        let options = machine.run("tests/unsupported", &[])?;
        let expected = expected.split_whitespace().flat_map(|filter| ["--skip", filter]);
        ensure!(options.split_whitespace().eq(expected), "{release}: {options}");
    }
    Ok(())
}

#[test]
fn tests_that_need_br_netfilter_are_skipped_without_it() -> Result {
    let tools = [("uname", "echo 7.0.1"), ("unshare", ""), ("sysctl", "exit 1")];
    let options = MockMachine::new(&tools)?.run("tests/unsupported", &[])?;
    ensure!(options.contains("--skip return_path::behind_stateful_hypervisors\n"), "{options}");
    Ok(())
}

#[test]
fn setup_adds_the_linters_only_to_a_toolchain_that_lacks_them() -> Result {
    for (cargo, expected_calls) in [("", 0), ("[ $1 != clippy ]", 1), ("[ $1 != fmt ]", 1)] {
        let machine = MockMachine::new(&[("cargo", cargo), ("rustup", "")])?;
        machine.run("tests/setup.sh", &["lint"])?;
        ensure!(machine.calls("rustup component add rustfmt clippy")? == expected_calls, "{cargo}");
    }
    Ok(())
}

#[test]
fn a_test_that_passes_gets_one_line() -> Result {
    let transcript = "running 2 tests\ntest a::good ... ok\ntest a::bad ... FAILED\n\nsuccesses:\n\n\
        ---- a::good stdout ----\nround trip: 19 us\n\n\nsuccesses:\n    a::good\n\nfailures:\n\n\
        ---- a::bad stdout ----\nno answer\n\n\nfailures:\n    a::bad\n\ntest result: FAILED. 1 passed";
    let cargo = format!("cat <<'END'\n{transcript}\nEND");
    let machine = MockMachine::new(&[("cargo", cargo.as_str())])?;
    let shown = machine.run("tests/run.sh", &["cargo test"])?;
    ensure!(!shown.contains("19 us") && !shown.contains("successes"), "{shown}");
    for line in ["test a::good ... ok", "no answer", "test result: FAILED"] {
        ensure!(shown.contains(line), "{line}: {shown}");
    }
    let all = fs::read_to_string(machine.0.join("target/weft-tests.log"))?;
    ensure!(all.contains("round trip: 19 us"), "the log must keep the measurements");
    Ok(())
}

/// Returns the feature sets of each crate that a cargo command would build.
fn features(arguments: &[&str]) -> Result<BTreeMap<String, BTreeSet<String>>> {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments)
        .args(["--release", "--locked", "--workspace", "--unit-graph", "-Zunstable-options"])
        .current_dir(manifest::path(""))
        // `--unit-graph` is unstable.
        .env("RUSTC_BOOTSTRAP", "1")
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let graph: Value = serde_json::from_slice(&output.stdout)?;
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for unit in graph["units"].as_array().into_iter().flatten() {
        if unit["mode"] == "build" && unit["target"]["kind"][0] != "custom-build" {
            let name = format!("{} for {}", unit["pkg_id"], unit["platform"]);
            found.entry(name).or_default().insert(unit["features"].to_string());
        }
    }
    Ok(found)
}

/// If one feature of one crate differed, that crate and all its dependents would be built twice.
#[test]
fn tests_reuse_what_make_programs_has_built() -> Result {
    let mut make = Command::new("make");
    let recipe = make.args(["--dry-run", "programs"]).current_dir(manifest::path("")).output()?;
    let recipe = String::from_utf8_lossy(&recipe.stdout);
    let built = "cargo build --profile release --locked --workspace --bin agent\n";
    ensure!(recipe.contains(built), "`make programs` does something else: {recipe}");
    let programs = features(&["build", "--bin", "agent"])?;
    let tests = features(&["test", "--no-run"])?;
    ensure!(programs.len() > 100, "{programs:?}");
    for (name, features) in programs {
        let reused = tests.get(&name).is_some_and(|all| features.is_subset(all));
        ensure!(reused, "{name}: {features:?} for programs, {:?} for tests", tests.get(&name));
    }
    Ok(())
}

#[test]
fn a_source_archive_knows_its_commit() -> Result {
    let directory = TempDir::new();
    let script = r#"
        (cd "$0" && cp --parents .gitattributes deploy/release/commit "$OLDPWD")
        # These files may come from an archive themselves.
        sed -i "/^archived=/s/[0-9a-f]\{40\}/\$Format:%H\$/" deploy/release/commit
        git init --quiet
        git add .
        git -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message test
        git archive --prefix archive/ HEAD | tar -x
        commit=$(git rev-parse --short=12 HEAD)
        [ "$(bash deploy/release/commit)" = "$commit" ]
        [ "$(bash archive/deploy/release/commit)" = "$commit" ]"#;
    let mut bash = Command::new("bash");
    let output =
        bash.args(["-exc", script]).arg(manifest::path("")).current_dir(&*directory).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
