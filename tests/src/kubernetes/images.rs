//! Builds container images as archives that every node imports, so no registry is needed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use ring::digest;
use serde_json::json;

use super::binaries::Binaries;

/// The sandbox (pause) image, which holds a pod's namespaces.
pub const PAUSE: &str = "weft.test/pause:1";
/// General-purpose image with busybox and `e2e-server`.
pub const TOOLBOX: &str = "weft.test/toolbox:1";

/// nginx image without a configuration.
pub const NGINX: &str = "weft.test/nginx:1";

const DYNAMIC_LOADER: &str = "/lib64/ld-linux-x86-64.so.2";

/// Writes all archives into `directory`.
pub fn build(binaries: &Binaries, directory: &Path) -> Result<()> {
    let no_files: [(&str, PathBuf); 0] = [];
    archive(binaries, directory, PAUSE, &no_files, &["/bin/busybox", "sleep", "2147483647"])?;
    let toolbox = [("e2e-server", crate::binaries::e2e_server()?)];
    archive(binaries, directory, TOOLBOX, &toolbox, &["/e2e-server"])?;
    archive(binaries, directory, NGINX, &[("bin/nginx", binaries.path("nginx"))], &["/bin/nginx"])?;
    Ok(())
}

/// Returns the machine's netfilter tools as files of an image, for kube-proxy and flannel.
pub(super) fn netfilter_tools() -> Result<Vec<(String, PathBuf)>> {
    let tools = ["nft", "conntrack", "iptables", "ip6tables"].map(String::from).into_iter();
    let suffixed = ["iptables", "ip6tables"]
        .into_iter()
        .flat_map(|tool| [format!("{tool}-save"), format!("{tool}-restore")]);
    let mut files: Vec<_> = tools
        .chain(suffixed)
        .map(|tool| (format!("bin/{tool}"), Path::new("/usr/sbin").join(tool)))
        .collect();
    let extensions = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    for entry in fs::read_dir(&extensions).with_context(|| format!("cannot read {extensions}"))? {
        let path = entry?.path();
        files.push((path.display().to_string(), path));
    }
    files.push(("etc/protocols".to_owned(), "/etc/protocols".into()));
    Ok(files)
}

/// Returns the shared libraries that `files` need, and the dynamic loader.
fn libraries<'a>(files: impl Iterator<Item = &'a PathBuf>) -> Result<BTreeSet<String>> {
    // The exit status is ignored: ldd fails for static binaries and for data files.
    let output = Command::new("ldd").args(files).output().context("cannot run ldd")?;
    let listing = String::from_utf8_lossy(&output.stdout);
    ensure!(!listing.contains("not found"), "a library is missing: {listing}");
    // Indented lines are `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`; the vDSO has no path.
    let entries = listing.lines().filter(|line| line.starts_with('\t'));
    let paths = entries.filter_map(|line| line.split_whitespace().find(|w| w.starts_with('/')));
    // Some Go binaries name the loader as their interpreter, although ldd calls them static.
    Ok(paths.chain([DYNAMIC_LOADER]).map(str::to_owned).collect())
}

/// Writes an image with busybox, `files` and their libraries, in the format of `docker save`.
/// Returns the archive's file name.
pub(super) fn archive(
    binaries: &Binaries,
    directory: &Path,
    reference: &str,
    files: &[(impl AsRef<str>, PathBuf)],
    entrypoint: &[&str],
) -> Result<String> {
    let name = reference.replace(['/', ':'], "-");
    let mut files: Vec<_> = files.iter().map(|(to, from)| (to.as_ref(), from.clone())).collect();
    files.push(("bin/busybox", binaries.path("busybox")));
    let libraries = libraries(files.iter().map(|(_, from)| from))?;
    files.extend(libraries.iter().map(|path| (path.as_str(), PathBuf::from(path))));
    let work = directory.with_file_name(format!("image-{name}"));
    let root = work.join("root");
    for part in ["bin", "etc", "proc", "sys", "dev", "tmp", "var"] {
        fs::create_dir_all(root.join(part))?;
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\n")?;
    for (path, from) in &files {
        let to = root.join(path.trim_start_matches('/'));
        fs::create_dir_all(to.parent().unwrap_or(&root))?;
        fs::copy(from, to).with_context(|| format!("no {}", from.display()))?;
    }
    // Applets for commands such as `kubectl exec POD -- ip addr`.
    for applet in ["sh", "ip", "nc", "httpd", "cat", "ls", "sleep", "hostname", "sha256sum", "dd"] {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet))?;
    }
    tar(&root, &work.join("layer.tar"), &["."])?;
    let layer = sha256(&work.join("layer.tar"))?;
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "config": {
            "Entrypoint": entrypoint,
            "Env": ["PATH=/bin:/"],
            "WorkingDir": "/",
        },
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
        "history": [{"created_by": "tests"}],
    });
    fs::write(work.join("config.json"), config.to_string())?;
    let manifest = json!([{
        "Config": "config.json",
        "RepoTags": [reference],
        "Layers": ["layer.tar"],
    }]);
    fs::write(work.join("manifest.json"), manifest.to_string())?;
    let image_tar = work.join("image.tar");
    tar(&work, &image_tar, &["manifest.json", "config.json", "layer.tar"])?;
    let file_name = format!("{name}.tar");
    fs::rename(image_tar, directory.join(&file_name))?;
    fs::remove_dir_all(work)?;
    Ok(file_name)
}

fn tar(directory: &Path, archive: &Path, parts: &[&str]) -> Result<()> {
    let output = Command::new("tar")
        .args(["--owner=0", "--group=0", "--numeric-owner", "-C"])
        .arg(directory)
        .arg("-cf")
        .arg(archive)
        .args(parts)
        .output()
        .context("cannot run tar")?;
    ensure!(output.status.success(), "tar: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

fn sha256(file: &Path) -> Result<String> {
    let sum = digest::digest(&digest::SHA256, &fs::read(file)?);
    Ok(sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}
