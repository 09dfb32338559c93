//! The release artifacts other than the image: they are built reproducibly, install cleanly and
//! conform to third-party specifications.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_image::{Binary, Image, Labels};
use weft_testkit::TempDir;
use weft_tests::{Result, binaries, executables, manifest};

const RELEASE_INPUTS: [&str; 9] = [
    "deploy",
    "docs",
    "examples",
    "README.md",
    "ARCHITECTURE.md",
    "SECURITY.md",
    "CHANGELOG.md",
    "Cargo.toml",
    "LICENSE",
];
const VERSION: &str = env!("CARGO_PKG_VERSION");
const IMAGE_NAME: &str = "ghcr.io/example/weft";
const SOURCE: &str = "https://github.com/example/weft";
const MANIFESTS: [&str; 2] = ["deploy/daemonset.yaml", "deploy/cleanup/daemonset.yaml"];

fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns a stub whose ELF header is that of a static x86-64 binary.
fn stub_binary(name: &str) -> Binary {
    let mut bytes = b"\x7fELF\x02\x01".to_vec();
    bytes.resize(64, 0);
    bytes[18] = 62;
    bytes.extend(name.bytes());
    Binary { name: name.to_owned(), bytes }
}

/// Packs stub binaries into `out`, using the scripts of the checkout `from`.
fn pack(from: &Path, scratch: &TempDir, out: &str) -> Result<PathBuf> {
    let version = output(Command::new("bash").arg(from.join("deploy/release/version")))?;
    let version = version.trim();
    let programs = scratch.join("programs");
    fs::create_dir_all(&programs)?;
    let all = [stub_binary("agent"), stub_binary("weft")];
    for program in &all {
        fs::write(programs.join(&program.name), &program.bytes)?;
    }
    fs::write(programs.join("kubectl-weft"), "linux")?;
    fs::write(programs.join("weft-driver"), "driver")?;
    let macos = scratch.join("macos");
    fs::create_dir_all(macos.join("arm64"))?;
    fs::write(macos.join("arm64/kubectl-weft"), "darwin")?;
    let out = scratch.join(out);
    fs::create_dir_all(&out)?;
    let labels = Labels {
        reference: format!("{IMAGE_NAME}:{version}"),
        version: version.to_owned(),
        created: 0,
        revision: None,
    };
    let image = weft_image::oci(&[Image::build(&all, &labels)?])?;
    fs::write(out.join(format!("weft-image-{version}.tar")), image)?;
    fs::write(out.join(format!("weft-{version}-licences.txt")), "theirs")?;
    output(
        Command::new("bash")
            .arg(from.join("deploy/release/pack.sh"))
            .arg(&out)
            .arg(format!("amd64={}", programs.display()))
            .env("IMAGE", IMAGE_NAME)
            .env("SOURCE", SOURCE)
            .env("MACOS_DIR", macos)
            .env("SOURCE_DATE_EPOCH", "1767225600"),
    )?;
    Ok(out)
}

fn read_files(directory: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    fs::read_dir(directory)?
        .map(|entry| {
            let path = entry?.path();
            let name = path.file_name().context("no name")?.to_string_lossy().into_owned();
            Ok((name, fs::read(path)?))
        })
        .collect()
}

#[test]
fn two_checkouts_pack_the_same_bytes() -> Result {
    let scratch = TempDir::new();
    let other = scratch.join("elsewhere/checkout");
    fs::create_dir_all(&other)?;
    for part in RELEASE_INPUTS {
        output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&other))?;
    }
    // Make the second checkout readable only by its owner. That must not affect the artifacts.
    output(Command::new("chmod").args(["-R", "go="]).arg(&other))?;
    let one = read_files(&pack(&manifest::path(""), &scratch, "one")?)?;
    let two = read_files(&pack(&other, &scratch, "two")?)?;
    let names: Vec<_> = one.keys().map(String::as_str).collect();
    let expected = [
        "SHA256SUMS",
        "kubectl-weft-0-darwin-arm64.tar.gz",
        "kubectl-weft-0.tar.gz",
        "weft-0-licences.txt",
        "weft-0.tar.gz",
        "weft-alerts.yaml",
        "weft-chart-0.tgz",
        "weft-cleanup.yaml",
        "weft-crds.yaml",
        "weft-dashboard.json",
        "weft-external-host.yaml",
        "weft-image-0.tar",
        "weft-krew.yaml",
        "weft-restrict.yaml",
        "weft.yaml",
        "weft_0_amd64.deb",
    ]
    .map(|name| name.replace("-0.tar.gz", "-0-linux-amd64.tar.gz").replace('0', VERSION));
    ensure!(names == expected, "{names:?}");
    for (name, bytes) in &one {
        ensure!(two.get(name) == Some(bytes), "{name} differs");
    }
    let sums = String::from_utf8_lossy(&one["SHA256SUMS"]).into_owned();
    ensure!(sums.lines().count() == one.len() - 1, "{sums}");

    // Both the manifest and the chart pin the digest of the image that was built.
    let tar = scratch.join(format!("one/weft-image-{VERSION}.tar"));
    let index: Value =
        serde_json::from_str(&output(Command::new("tar").arg("-xOf").arg(tar).arg("index.json"))?)?;
    let digest = index["manifests"][0]["digest"].as_str().context("no digest")?;
    let image = format!("image: {IMAGE_NAME}:{VERSION}@{digest}\n");
    let chart = output(
        Command::new("tar")
            .arg("-xOf")
            .arg(scratch.join(format!("one/weft-chart-{VERSION}.tgz")))
            .args(["weft/files/daemonset.yaml", "weft/files/cleanup.yaml"]),
    )?;
    let count = |text: &str| text.matches(&image).count();
    let manifest = String::from_utf8_lossy(&one["weft.yaml"]);
    let cleanup = String::from_utf8_lossy(&one["weft-cleanup.yaml"]);
    ensure!([&chart, &*manifest, &*cleanup].map(count) == [3, 1, 2], "{image}");

    // In the checkout, the CRDs are a symlink that leads out of the chart.
    let archive = scratch.join(format!("one/weft-chart-{VERSION}.tgz"));
    for file in ["files/crds.yaml", "README.md"] {
        let packed =
            output(Command::new("tar").arg("-xOf").arg(&archive).arg(format!("weft/{file}")))?;
        ensure!(packed == manifest::read(&format!("deploy/chart/weft/{file}"))?, "{file}");
    }
    Ok(())
}

#[test]
fn the_krew_manifest_describes_the_plugins_archives() -> Result {
    let scratch = TempDir::new();
    let out = pack(&manifest::path(""), &scratch, "out")?;
    let krew: Value = serde_saphyr::from_str(&fs::read_to_string(out.join("weft-krew.yaml"))?)?;
    ensure!(krew["spec"]["version"] == format!("v{VERSION}"), "{krew}");
    for (index, (os, arch)) in [("darwin", "arm64"), ("linux", "amd64")].into_iter().enumerate() {
        let platform = &krew["spec"]["platforms"][index];
        let field = |path| platform.pointer(path).and_then(Value::as_str).context(path);
        assert_eq!(
            platform["selector"]["matchLabels"],
            serde_json::json!({ "os": os, "arch": arch })
        );
        let file = field("/uri")?.strip_prefix(&format!("{SOURCE}/releases/download/v{VERSION}/"));
        let archive = out.join(file.context("the URL is not that of the release")?);
        assert_eq!(&output(Command::new("sha256sum").arg(&archive))?[..64], field("/sha256")?);
        let binary = field("/files/0/from")?.replace('*', field("/bin")?);
        let tar = |mode| output(Command::new("tar").arg(mode).arg(&archive).arg(&binary));
        ensure!(tar("-xOf")? == os && tar("-tvf")?.starts_with("-rwxr-xr-x"));
    }
    Ok(())
}

/// Runs in a throwaway overlay of this machine's root file system, without systemd.
#[test]
fn the_package_installs_and_purges_cleanly() -> Result {
    const INSTALL_SCRIPT: &str = r#"
set -eu
mount -t tmpfs memory "$1"
mkdir "$1/written" "$1/work" "$1/root"
mount -t overlay -o "lowerdir=/,upperdir=$1/written,workdir=$1/work" overlay "$1/root"
root=$1/root
mount --rbind /dev "$root/dev"
mount --bind /proc "$root/proc"
mount -t tmpfs run "$root/run"
mkdir "$root/package"
cp "$2" "$root/package/weft.deb"
inside() { PATH=$PATH:/usr/sbin:/sbin chroot "$root" "$@"; }
inside dpkg --install /package/weft.deb
echo "key $(inside stat -c %a /etc/weft/password) $(inside wc -c /etc/weft/password)"
cp "$root/etc/weft/password" "$1/key"
# The name in the agent's hints leads to the program, whose plugin is beside it.
echo "agent $(inside readlink -f /usr/bin/agent)"
inside test -x /usr/lib/weft/weft
inside test -x /usr/lib/weft/weft-driver
# A minimal system may tell dpkg not to unpack documentation.
for file in man/man8/weft-agent.8.gz man/man8/weft-driver.8.gz doc/weft/docs/conditions.md; do
    inside dpkg --listfiles weft | grep -x "/usr/share/$file" >/dev/null
done
inside test /usr/lib/netavark/weft -ef /usr/lib/weft/weft
# An upgrade leaves the key, and settings that were changed.
echo MTU=1400 >>"$root/etc/default/weft"
inside dpkg --install /package/weft.deb
cmp "$root/etc/weft/password" "$1/key"
grep -q MTU=1400 "$root/etc/default/weft"
mkdir -p "$root/var/lib/weft"
inside dpkg --remove weft
test -e "$root/etc/weft/password"
test ! -e "$root/usr/bin/agent"
inside dpkg --purge weft
for left in /etc/weft /etc/default/weft /usr/lib/weft /usr/lib/netavark/weft /var/lib/weft /usr/share/doc/weft; do
    test ! -e "$root$left" -a ! -L "$root$left" || { echo "left: $left" >&2; exit 1; }
done
"#;
    let scratch = TempDir::new();
    let out = pack(&manifest::path(""), &scratch, "out")?;
    let package = out.join(format!("weft_{VERSION}_amd64.deb"));
    let log = output(
        Command::new("unshare")
            .args(["--mount", "--propagation", "private", "bash", "-c", INSTALL_SCRIPT, "install"])
            .arg(scratch.join("out"))
            .arg(&scratch_copy(&scratch, &package)?)
            .env("DEBIAN_FRONTEND", "noninteractive"),
    )?;
    ensure!(log.contains("key 600 65 "), "{log}");
    ensure!(log.contains("agent /usr/lib/weft/agent"), "{log}");
    Ok(())
}

/// Copies the package, because the script mounts a tmpfs over the original's directory.
fn scratch_copy(scratch: &TempDir, file: &Path) -> Result<PathBuf> {
    let copy = scratch.join("weft.deb");
    fs::copy(file, &copy)?;
    Ok(copy)
}

/// Uses the package's layout: the binaries in their own directory, with a symlink on the `PATH`.
#[test]
fn the_lab_runs_outside_the_checkout() -> Result {
    let scratch = TempDir::new();
    let (home, bin) = (scratch.join("lib/weft"), scratch.join("bin"));
    fs::create_dir_all(&home)?;
    fs::create_dir_all(&bin)?;
    for program in [binaries::agent()?, binaries::shim()?] {
        executables::copy(&program, &home.join(program.file_name().context("no name")?))?;
    }
    let link = bin.join("weft-agent");
    std::os::unix::fs::symlink("../lib/weft/agent", &link)?;
    let name = format!("away-{}", std::process::id());
    let options = ["lab", "--check", "--nodes", "2", "--pods", "1", "--name", &name];
    let log = output(Command::new(&link).args(options).current_dir("/"))?;
    ensure!(log.contains("2/2 pairs reachable"), "{log}");
    fs::remove_file(home.join("weft"))?;
    let error = output(Command::new(&link).args(options))
        .err()
        .context("the lab ran without the plugin")?;
    ensure!(error.to_string().contains("weft-cni-shim"), "{error}");
    Ok(())
}

#[test]
fn the_bill_of_materials_is_valid() -> Result {
    const VALIDATE: &str = "
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
error = JsonStrictValidator(SchemaVersion.V1_5).validate_str(sys.stdin.read())
if error: sys.exit(repr(error))
";
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let metadata = output(Command::new(cargo).current_dir(manifest::path("")).args([
        "metadata",
        "--locked",
        "--format-version",
        "1",
        "--filter-platform",
        "x86_64-unknown-linux-gnu",
    ]))?;
    let lock = manifest::read("Cargo.lock")?;
    let sbom = weft_image::bill_of_materials(
        &serde_json::from_str(&metadata)?,
        &lock,
        &[("glibc", "2.36")],
        0,
    )?;
    let names: Vec<&str> = sbom["components"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| one["name"].as_str())
        .collect();
    ensure!(names.len() > 100 && names.contains(&"openraft") && names.contains(&"glibc"));
    ensure!(names.contains(&"bollard"), "the driver's crates are missing");
    ensure!(!names.contains(&"proptest") && !names.contains(&"weft-tests"), "{names:?}");

    let scratch = TempDir::new();
    let file = scratch.join("bill.json");
    fs::write(&file, sbom.to_string())?;
    let validation = Command::new(manifest::path("tests/pypi"))
        .args(["cyclonedx-python-lib[json-validation]==11.14.0", "python", "-c", VALIDATE])
        .stdin(fs::File::open(&file)?)
        .output()?;
    ensure!(validation.status.success(), "{}", String::from_utf8_lossy(&validation.stderr));
    Ok(())
}

/// Runs on a copy, because the script modifies its own checkout.
#[test]
fn a_new_version_is_written_wherever_the_old_one_was() -> Result {
    const NEXT_VERSION: &str = "9.8.7-rc.1";
    let scratch = TempDir::new();
    for part in RELEASE_INPUTS {
        output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&*scratch))?;
    }
    // Undo what `make push` may have done in this checkout.
    output(
        Command::new("sed")
            .args(["-i", &format!("s|image: .*@sha256:.*|image: localhost/weft:{VERSION}|")])
            .args(MANIFESTS.map(|file| scratch.join(file))),
    )?;
    // Stub out cargo, which would need the crates to update `Cargo.lock`.
    executables::write(&scratch.join("cargo"), "#!/bin/sh\n")?;
    let path = format!("{}:{}", scratch.display(), env::var("PATH")?);
    let script = || {
        let mut command = Command::new("bash");
        command.arg(scratch.join("deploy/release/version")).env("PATH", &path);
        command
    };
    ensure!(output(&mut script())?.trim() == VERSION);
    ensure!(output(script().arg("soon")).is_err(), "an invalid version was accepted");
    output(script().arg(NEXT_VERSION))?;
    ensure!(output(&mut script())?.trim() == NEXT_VERSION);
    let found = |text: &str| {
        let files = ["deploy", "docs", "examples", "README.md", "Cargo.toml"]
            .map(|part| scratch.join(part));
        let found = Command::new("grep").args(["-rF", text]).args(files).output()?.stdout;
        Ok::<_, anyhow::Error>(String::from_utf8_lossy(&found).lines().count())
    };
    ensure!(found(&format!("/weft:{VERSION}"))? == 0);
    ensure!(
        found(&format!("/weft:{NEXT_VERSION}"))? >= 4
            && found(&format!("ersion: {NEXT_VERSION}"))? == 2
    );

    // GitHub renames release files whose names contain other characters, after which their
    // checksums cannot be looked up.
    let out = pack(&scratch, &scratch, "out")?;
    let good = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    for name in read_files(&out)?.keys() {
        ensure!(good(name), "{name}");
    }
    let package = out.join(format!("weft_{NEXT_VERSION}_amd64.deb"));
    let version = output(Command::new("dpkg-deb").arg("-f").arg(package).arg("Version"))?;
    ensure!(
        version.trim() == "9.8.7~rc.1",
        "{version}: the final release would not count as an upgrade"
    );
    Ok(())
}

/// A copy of the checkout, with a mock skopeo that logs its destination.
struct PushCheckout(TempDir);

impl PushCheckout {
    /// Called as `skopeo copy --all --digestfile FILE [OPTION...] SOURCE DESTINATION`.
    const SKOPEO: &str = r#"#!/bin/sh
for destination; do :; done
echo "$destination" >>pushed
case $destination in *denied*) exit 1 ;; esac
printf 'sha256:%064d' "$(wc -l <pushed)" >"$4"
"#;

    fn new() -> Result<Self> {
        let scratch = TempDir::new();
        for part in RELEASE_INPUTS {
            output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&*scratch))?;
        }
        executables::write(&scratch.join("skopeo"), Self::SKOPEO)?;
        Ok(Self(scratch))
    }

    fn push(&self, image: &str) -> Result<String> {
        let path = format!("{}:{}", self.0.display(), env::var("PATH")?);
        let script = self.0.join("deploy/image/push.sh");
        output(Command::new("bash").arg(script).env("PATH", path).env("IMAGE", image))
    }

    fn manifests(&self) -> Result<String> {
        MANIFESTS.iter().map(|file| Ok(fs::read_to_string(self.0.join(file))?)).collect()
    }
}

#[test]
fn push_pins_the_pushed_image_in_both_manifests() -> Result {
    let checkout = PushCheckout::new()?;
    let before = checkout.manifests()?;
    for (count, image, tagged) in [
        (1, "registry.example.com/weft", format!("registry.example.com/weft:{VERSION}")),
        (2, "registry.example.com/weft", format!("registry.example.com/weft:{VERSION}")),
        (3, "localhost:5000/net/cni", format!("localhost:5000/net/cni:{VERSION}")),
        (4, "registry:5000/cni:Test_1", "registry:5000/cni:Test_1".to_owned()),
    ] {
        checkout.push(image)?;
        let pushed = fs::read_to_string(checkout.0.join("pushed"))?;
        ensure!(pushed.ends_with(&format!("docker://{tagged}\n")), "{pushed}");
        let after = checkout.manifests()?;
        let changed = after.lines().zip(before.lines()).filter(|(new, old)| new != old);
        let changed: Vec<&str> = changed.map(|(new, _)| new.trim()).collect();
        let line = format!("image: {tagged}@sha256:{count:064}");
        ensure!(changed == [line.as_str(); 3], "{changed:?}");
    }
    // A release from this checkout names its own image.
    let release = fs::read_to_string(pack(&checkout.0, &checkout.0, "out")?.join("weft.yaml"))?;
    ensure!(release.contains(&format!("image: {IMAGE_NAME}:{VERSION}@sha256:")), "{release}");
    Ok(())
}

#[test]
fn a_failed_push_changes_nothing() -> Result {
    let checkout = PushCheckout::new()?;
    let before = checkout.manifests()?;
    for image in [
        "",
        "weft",
        "me/weft",
        "registry.example.com",
        "registry.example.com/Me/weft",
        "https://registry.example.com/weft",
        "registry.example.com/weft@sha256:00",
    ] {
        let error =
            checkout.push(image).err().with_context(|| format!("`{image}` was accepted"))?;
        ensure!(error.to_string().contains("IMAGE must be"), "{image}: {error}");
    }
    ensure!(!checkout.0.join("pushed").exists(), "skopeo ran with an invalid name");
    let error = checkout.push("registry.example.com/denied").err().context("no error")?;
    ensure!(error.to_string().contains("skopeo login registry.example.com"), "{error}");
    ensure!(checkout.manifests()? == before);
    Ok(())
}

#[test]
fn the_current_version_has_release_notes() -> Result {
    let script = manifest::path("deploy/release/notes");
    let notes = output(Command::new("bash").arg(&script).arg(VERSION))?;
    ensure!(notes.lines().count() > 3, "{notes}");
    let error = output(Command::new("bash").arg(&script).arg("99.0.0")).err();
    ensure!(error.is_some_and(|error| error.to_string().contains("99.0.0")));
    Ok(())
}
