//! The files that `-f` reads. `import-metallb` needs no agent, and shares its reader with `policy check`.

use std::fs;
use std::process::Command;

use anyhow::ensure;
use serde_json::{Value, json};
use weft_testkit::TempDir;
use weft_tests::{Result, binaries};

fn pool(name: &str, range: &str) -> Value {
    json!({"apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
        "metadata": {"name": name}, "spec": {"addresses": [range]}})
}

#[test]
fn files_directories_and_bundles_are_read_in_any_encoding() -> Result {
    let directory = TempDir::new();
    let write = |name: &str, bytes: &[u8]| fs::write(directory.join(name), bytes);
    for name in ["pools/deep", "empty"] {
        fs::create_dir_all(directory.join(name))?;
    }
    let yaml = format!("\u{feff}kind: List\nitems:\n- {}\n", pool("a", "192.0.2.200/27"));
    let utf16 = Vec::from_iter(yaml.encode_utf16().flat_map(u16::to_le_bytes));
    let json = pool("b", "198.51.100.0/28").to_string();
    write("pools/a.yml", &utf16)?;
    write("pools/README.md", b"[")?;
    write("pools/deep/b.json", json.as_bytes())?;
    write("typo", json.replace("IPAddressPool", "IPAddresPool").as_bytes())?;
    write("invalid", b"[")?;
    let bundle = format!("\0weft-files\0a\0{}\0{yaml}b\0{}\0{json}", yaml.len(), json.len());
    write("bundle", bundle.as_bytes())?;

    let both = &["192.0.2.192/27", "198.51.100.0/28"][..];
    for (flags, code, parts) in [
        ("", 0, both),
        ("-f pools -f pools/deep/b.json", 0, both),
        ("-Rf pools", 0, both),
        ("-f pools,typo", 0, &["192.0.2.192/27", "IPAddresPool b was ignored"]),
        ("-f pools -f invalid", 1, &["invalid: invalid YAML"]),
        ("-f pools -f empty", 1, &["has no .json"]),
        ("-f - -f -", 1, &["only once"]),
        ("-f /dev/zero", 1, &["more than 16 MiB"]),
    ] {
        let output = Command::new(binaries::agent()?)
            .arg("import-metallb")
            .args(flags.split_whitespace())
            .current_dir(&directory)
            .stdin(fs::File::open(directory.join("bundle"))?)
            .output()?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.code() == Some(code), "{flags}: {text}");
        ensure!(parts.iter().all(|part| text.contains(part)), "{flags}: {text}");
        ensure!(text.contains("198.51") == (parts == both), "{flags}: {text}");
    }
    Ok(())
}
