//! Runs kubectl with the user's global flags.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

/// The global flags of kubectl that need no value.
pub(crate) const BOOLEAN_FLAGS: &[&str] = &[
    "--disable-compression",
    "--insecure-skip-tls-verify",
    "--match-server-version",
    "--warnings-as-errors",
];
/// The other flags in `kubectl options`, except for `--namespace`.
pub(crate) const VALUE_FLAGS: &[&str] = &[
    "--as",
    "--as-group",
    "--as-uid",
    "--as-user-extra",
    "--cache-dir",
    "--certificate-authority",
    "--client-certificate",
    "--client-key",
    "--cluster",
    "--context",
    "--kubeconfig",
    "--kuberc",
    "--log-flush-frequency",
    "--password",
    "--profile",
    "--profile-output",
    "--request-timeout",
    "--server",
    "--tls-server-name",
    "--token",
    "--user",
    "--username",
    "--v",
    "--vmodule",
    "-s",
    "-v",
];

/// The only way to run kubectl, so that no call goes to another cluster than the user selected.
#[derive(Default)]
pub(crate) struct Kubectl {
    pub(crate) flags: Vec<String>,
}

impl Kubectl {
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.flags).args(arguments);
        command
    }

    /// Returns a `kubectl get` command that prints one line for each object. `row` is a JSONPath
    /// template.
    pub(crate) fn list(&self, arguments: &[&str], row: &str) -> Command {
        let format = format!(r#"jsonpath={{range .items[*]}}{row}{{"\n"}}{{end}}"#);
        self.command(&[&["get"], arguments, &["-o", &format]].concat())
    }
}

pub(crate) fn spawn(command: &mut Command) -> Result<Child> {
    command.spawn().context("cannot run kubectl; check that it is on your PATH")
}

/// Returns a command's stdout, or `failure` as the error. kubectl keeps stdin and stderr, which a
/// credential plugin may need for a prompt.
pub(crate) fn read_output(mut command: Command, failure: &str) -> Result<String> {
    let output = spawn(command.stdout(Stdio::piped()))?.wait_with_output()?;
    ensure!(output.status.success(), "{failure}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a command's stdout, and ignores its errors and its exit code.
pub(crate) fn read_output_quietly(mut command: Command) -> String {
    command.output().map_or_default(|it| String::from_utf8_lossy(&it.stdout).into_owned())
}

/// A kubectl process that is killed when it is dropped.
pub(crate) struct ChildGuard(pub(crate) Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
