//! `kubectl weft` finds the right pod. A stand-in for `kubectl` says what it was asked.

use std::env;
use std::process::{Command, Stdio};

use anyhow::ensure;
use weft_testkit::TempDir;
use weft_tests::{Result, manifest, stand_ins};

/// Lists three agents, the first of them not ready; prints what it is to run.
const KUBECTL: &str = r#"#!/bin/sh
case "$*" in
*"get pods"*)
    printf 'kube-system weft-a n1 false\nkube-system weft-b n2 true\nnet weft-c n3 true\n' ;;
"get pod -n shop "*" db") printf n3 ;;
*"get services"*) echo None 10.96.0.10 10.96.0.11 ;;
*) echo "$*"; exit 1 ;;
esac
"#;

struct Path(TempDir);

impl Path {
    fn new(kubectl: &str) -> Result<Self> {
        let own = Self(TempDir::new());
        stand_ins::install(&own.0, "kubectl", kubectl)?;
        Ok(own)
    }

    fn weft(&self, arguments: &[&str]) -> Result<(Option<i32>, String)> {
        let usual = env::var("PATH").unwrap_or_default();
        let output = Command::new("sh")
            .arg(manifest::path("deploy/kubectl-weft"))
            .args(arguments)
            .env("PATH", format!("{}:{usual}", self.0.display()))
            .stdin(Stdio::null())
            .output()?;
        let said = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(said)?.trim_end().to_owned()))
    }
}

#[test]
fn it_asks_the_agent_of_the_node_or_one_that_is_ready() -> Result {
    let path = Path::new(KUBECTL)?;
    for (arguments, asked) in [
        (&[][..], "exec -n kube-system weft-b -c weft -- agent status --all"),
        (&["test"], "exec -n kube-system weft-b -c weft -- agent test --dns 10.96.0.10"),
        (&["test", "--dns=::1"], "exec -n kube-system weft-b -c weft -- agent test --dns=::1"),
        (
            &["capture", "-c", "9", "shop/db"],
            "exec -n net weft-c -c weft -- agent capture -c 9 shop/db",
        ),
        (&["--node", "n3", "status"], "exec -n net weft-c -c weft -- agent status"),
        (
            &["--node=n1", "ps", "-o", "json"],
            "exec -n kube-system weft-a -c weft -- agent ps -o json",
        ),
        (
            &["--context", "lab", "policy", "explain", "a b", "c", "80"],
            "--context lab exec -n kube-system weft-b -c weft -- agent policy explain a b c 80",
        ),
    ] {
        // The exit code is that of the command.
        ensure!(path.weft(arguments)? == (Some(1), asked.to_owned()), "{arguments:?}");
    }
    let (code, said) = path.weft(&["--node", "n9", "status"])?;
    ensure!(code == Some(2) && said.contains("n9") && said.contains("n1 n2 n3"), "{said}");
    let (code, said) = path.weft(&["--node"])?;
    ensure!(code == Some(2) && said.contains("needs a value"), "{said}");
    Ok(())
}

#[test]
fn it_forwards_a_port_to_the_page_and_leaves_nothing_running() -> Result {
    let path = Path::new(
        r#"#!/bin/sh
case "$*" in
*"get pods"*) echo 'net weft-c n3 true' ;;
"exec -i -n net weft-c -c weft -- agent ui --until-eof") echo http://127.0.0.1:41000/key/ui; cat ;;
"port-forward -n net weft-c --address 127.0.0.1 "*:41000)
    here=${7%:*}; echo "Forwarding from 127.0.0.1:${here:-39000} -> 41000" ;;
esac
"#,
    )?;
    // The output ends only when the stand-in for `agent ui` has seen the end of its input.
    for (arguments, port) in [(&["ui"][..], 39000), (&["ui", "--port", "8080"], 8080)] {
        let (code, said) = path.weft(arguments)?;
        ensure!(said.starts_with(&format!("http://127.0.0.1:{port}/key/ui\n")), "{said}");
        ensure!(code == Some(2) && said.ends_with("has ended"), "{said}");
    }
    let (code, said) = path.weft(&["ui", "now"])?;
    ensure!(code == Some(2) && said.contains("usage"), "{said}");
    Ok(())
}

#[test]
fn it_says_where_no_weft_is() -> Result {
    let path = Path::new("#!/bin/sh\n")?;
    let (code, said) = path.weft(&[])?;
    ensure!(code == Some(2) && said.contains("is weft installed"), "{said}");
    Ok(())
}
