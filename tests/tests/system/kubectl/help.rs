//! The help and the shell completion of the plugin and the agent.

use std::process::Command;

use anyhow::ensure;
use weft_tests::background::Background;
use weft_tests::{Result, binaries};

use super::MockCluster;

fn output_of(command: &mut Command) -> Result<String> {
    let (code, text) = Background::start(command)?.finish()?;
    ensure!(code == Some(0), "{command:?}: {code:?}: {text}");
    Ok(text)
}

#[test]
fn help_is_short_and_starts_with_the_commands() -> Result {
    for program in [binaries::agent()?, binaries::kubectl_plugin()?] {
        let help = output_of(Command::new(&program).arg("--help").env("PATH", "/nonexistent"))?;
        ensure!(help.lines().nth(3).is_some_and(|it| it.starts_with("  status ")), "{help}");
        ensure!(help.lines().count() <= 45 && help.lines().all(|it| it.len() <= 80), "{help}");
        let help = output_of(Command::new(&program).args(["takeover", "-h"]))?;
        ensure!(help.contains("--dry-run") && !help.contains("--mtu"), "{help}");
    }
    ensure!(output_of(Command::new(binaries::agent()?).args(["run", "-h"]))?.contains("--mtu"));
    Ok(())
}

#[test]
fn help_and_the_plugins_version_need_no_kubectl() -> Result {
    let cluster = MockCluster::new()?;
    for (line, code, expected) in [
        ("--context x trace --help", 0, "Example: `kubectl weft trace"),
        ("help policy check", 0, "Usage: kubectl weft policy check"),
        ("version --client", 0, env!("CARGO_PKG_VERSION")),
        ("completion zsh", 0, "kubectl_complete-weft"),
        ("status", 2, "cannot run kubectl"),
    ] {
        let result =
            Background::start(cluster.command(line)?.env("PATH", "/nonexistent"))?.finish()?;
        ensure!(result.0 == Some(code) && result.1.contains(expected), "{line}: {result:?}");
    }
    Ok(())
}

#[test]
fn the_plugin_completes_commands_flags_and_values() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("nodes", "n1\nn2\n")?;
    // krew installs only a link to the plugin: https://github.com/ahmetb/kubectx/issues/410
    let link = cluster.0.join("kubectl_complete-weft");
    std::os::unix::fs::symlink(binaries::kubectl_plugin()?, cluster.0.join("kubectl-weft"))?;
    std::os::unix::fs::symlink("kubectl-weft", &link)?;
    for (line, expected) in [
        ("t", "test trace takeover :4"),
        ("clean", ":4"),
        ("--context status policy s", "suggest :4"),
        ("status -o json i", "ipam :4"),
        ("status ipam ", ":4"),
        ("flows --n", "--node --namespace :4"),
        ("flows -f --verdict ", "allowed denied unanswered audited :4"),
        ("flows --verdict=d", "denied :4"),
        ("grow --kubec", "--kubeconfig :4"),
        ("policy check -f ", ":0"),
        ("takeover n", "n1 n2 :4"),
        // The cluster is unreachable.
        ("flows -n ", ":4"),
        // https://github.com/applejag/kubectl-klock/pull/153
        ("--context ", "arn:prod staging :4"),
        // https://github.com/kubernetes/kubernetes/pull/107439
        ("--context arn:prod status --node ", "n1 n2 :4"),
    ] {
        let text =
            output_of(Command::new(&link).args(line.split(' ')).env("PATH", cluster.path()))?;
        let names: Vec<_> = text.lines().filter_map(|it| it.split('\t').next()).collect();
        ensure!(names.join(" ") == expected, "{line}: {text}");
    }
    ensure!(cluster.calls()?.contains("[--context=arn:prod][get][nodes]"));
    Ok(())
}

#[test]
fn the_agents_completion_script_works_in_bash() -> Result {
    const SCRIPT: &str = r#"eval "$("$0" completion bash)"
        COMP_WORDS=(agent flows --verdict d) COMP_CWORD=3
        _agent agent d --verdict; echo "${COMPREPLY[*]}""#;
    let agent = binaries::agent()?;
    assert_eq!(output_of(Command::new("bash").args(["-c", SCRIPT]).arg(&agent))?, "denied\n");
    for (shell, expected) in [("zsh", "#compdef agent"), ("fish", "complete -c agent")] {
        ensure!(output_of(Command::new(&agent).args(["completion", shell]))?.contains(expected));
    }
    Ok(())
}
