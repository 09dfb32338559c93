//! What a release consists of besides the image: packed twice, installed, and held to the
//! specifications of others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_image::{Image, Labels, Program};
use weft_testkit::TempDir;
use weft_tests::{Result, binaries, manifest, stand_ins};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const NAME: &str = "ghcr.io/example/weft";
const MANIFESTS: [&str; 2] = ["deploy/daemonset.yaml", "deploy/cleanup/daemonset.yaml"];

fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {said}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// A static program, as far as its header tells.
fn program(name: &str) -> Program {
    let mut bytes = b"\x7fELF\x02\x01".to_vec();
    bytes.resize(64, 0);
    bytes[18] = 62;
    bytes.extend(name.bytes());
    Program { name: name.to_owned(), bytes }
}

/// Packs two programs into `out`, with the scripts of the checkout `from`.
fn pack(from: &Path, scratch: &TempDir, out: &str) -> Result<PathBuf> {
    let version = output(Command::new("bash").arg(from.join("deploy/release/version")))?;
    let version = version.trim();
    let programs = scratch.join("programs");
    fs::create_dir_all(&programs)?;
    let all = [program("agent"), program("weft")];
    for program in &all {
        fs::write(programs.join(&program.name), &program.bytes)?;
    }
    let out = scratch.join(out);
    fs::create_dir_all(&out)?;
    let labels = Labels {
        reference: format!("{NAME}:{version}"),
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
            .env("IMAGE", NAME)
            .env("SOURCE_DATE_EPOCH", "1767225600"),
    )?;
    Ok(out)
}

fn contents(directory: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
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
    for part in ["deploy", "LICENSE", "CHANGELOG.md", "Cargo.toml"] {
        output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&other))?;
    }
    // Its owner keeps it to himself.
    output(Command::new("chmod").args(["-R", "go="]).arg(&other))?;
    let one = contents(&pack(&manifest::path(""), &scratch, "one")?)?;
    let two = contents(&pack(&other, &scratch, "two")?)?;
    let names: Vec<_> = one.keys().map(String::as_str).collect();
    let wanted = [
        "SHA256SUMS",
        "kubectl-weft",
        "weft-0-licences.txt",
        "weft-0.tar.gz",
        "weft-alerts.yaml",
        "weft-chart-0.tgz",
        "weft-cleanup.yaml",
        "weft-dashboard.json",
        "weft-image-0.tar",
        "weft.yaml",
        "weft_0_amd64.deb",
    ]
    .map(|name| name.replace("-0.tar.gz", "-0-linux-amd64.tar.gz").replace('0', VERSION));
    ensure!(names == wanted, "{names:?}");
    for (name, bytes) in &one {
        ensure!(two.get(name) == Some(bytes), "{name} differs");
    }
    let sums = String::from_utf8_lossy(&one["SHA256SUMS"]).into_owned();
    ensure!(sums.lines().count() == one.len() - 1, "{sums}");

    // What is pulled is what was built, by the manifest as by the chart.
    let tar = scratch.join(format!("one/weft-image-{VERSION}.tar"));
    let index: Value =
        serde_json::from_str(&output(Command::new("tar").arg("-xOf").arg(tar).arg("index.json"))?)?;
    let digest = index["manifests"][0]["digest"].as_str().context("no digest")?;
    let image = format!("image: {NAME}:{VERSION}@{digest}\n");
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
    Ok(())
}

/// On a copy of this machine that is gone afterwards. There is no systemd in it.
#[test]
fn the_package_installs_and_leaves_nothing() -> Result {
    const STEPS: &str = r#"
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
for left in /etc/weft /etc/default/weft /usr/lib/weft /var/lib/weft /usr/share/doc/weft; do
    test ! -e "$root$left" || { echo "left: $left" >&2; exit 1; }
done
"#;
    let scratch = TempDir::new();
    let out = pack(&manifest::path(""), &scratch, "out")?;
    let package = out.join(format!("weft_{VERSION}_amd64.deb"));
    let said = output(
        Command::new("unshare")
            .args(["--mount", "--propagation", "private", "bash", "-c", STEPS, "install"])
            .arg(scratch.join("out"))
            .arg(&scratch_copy(&scratch, &package)?)
            .env("DEBIAN_FRONTEND", "noninteractive"),
    )?;
    ensure!(said.contains("key 600 65 "), "{said}");
    ensure!(said.contains("agent /usr/lib/weft/agent"), "{said}");
    Ok(())
}

/// The directory of the original is mounted over.
fn scratch_copy(scratch: &TempDir, file: &Path) -> Result<PathBuf> {
    let copy = scratch.join("weft.deb");
    fs::copy(file, &copy)?;
    Ok(copy)
}

/// As a package has it: the program in a directory of its own, with a link on the PATH.
#[test]
fn the_lab_runs_away_from_the_checkout() -> Result {
    let scratch = TempDir::new();
    let (home, bin) = (scratch.join("lib/weft"), scratch.join("bin"));
    fs::create_dir_all(&home)?;
    fs::create_dir_all(&bin)?;
    for program in [binaries::agent()?, binaries::shim()?] {
        fs::copy(&program, home.join(program.file_name().context("no name")?))?;
    }
    let link = bin.join("weft-agent");
    std::os::unix::fs::symlink("../lib/weft/agent", &link)?;
    let name = format!("away-{}", std::process::id());
    let options = ["lab", "--check", "--nodes", "2", "--pods", "1", "--name", &name];
    let said = output(Command::new(&link).args(options).current_dir("/"))?;
    ensure!(said.contains("2/2 pairs reachable"), "{said}");
    fs::remove_file(home.join("weft"))?;
    let error = output(Command::new(&link).args(options)).err().context("it has no plugin")?;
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
    let bill = weft_image::bill(&serde_json::from_str(&metadata)?, &lock, &[("glibc", "2.36")], 0)?;
    let names: Vec<&str> = bill["components"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| one["name"].as_str())
        .collect();
    ensure!(names.len() > 100 && names.contains(&"openraft") && names.contains(&"glibc"));
    ensure!(!names.contains(&"proptest") && !names.contains(&"weft-tests"), "{names:?}");

    let scratch = TempDir::new();
    let file = scratch.join("bill.json");
    fs::write(&file, bill.to_string())?;
    let said = Command::new(manifest::path("tests/pypi"))
        .args(["cyclonedx-python-lib[json-validation]==11.14.0", "python", "-c", VALIDATE])
        .stdin(fs::File::open(&file)?)
        .output()?;
    ensure!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    Ok(())
}

/// Runs on a copy: it writes into its own checkout.
#[test]
fn a_new_version_is_written_wherever_the_old_one_was() -> Result {
    const NEXT: &str = "9.8.7-rc.1";
    let scratch = TempDir::new();
    for part in ["deploy", "docs", "README.md", "Cargo.toml", "LICENSE", "CHANGELOG.md"] {
        output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&*scratch))?;
    }
    // Undo what `make push` may have done in this checkout.
    output(
        Command::new("sed")
            .args(["-i", &format!("s|image: .*@sha256:.*|image: localhost/weft:{VERSION}|")])
            .args(MANIFESTS.map(|file| scratch.join(file))),
    )?;
    // It would look for the crates, to write Cargo.lock.
    fs::write(scratch.join("cargo"), "#!/bin/sh\n")?;
    output(Command::new("chmod").arg("+x").arg(scratch.join("cargo")))?;
    let path = format!("{}:{}", scratch.display(), env::var("PATH")?);
    let script = || {
        let mut command = Command::new("bash");
        command.arg(scratch.join("deploy/release/version")).env("PATH", &path);
        command
    };
    ensure!(output(&mut script())?.trim() == VERSION);
    ensure!(output(script().arg("soon")).is_err(), "that is no version");
    output(script().arg(NEXT))?;
    ensure!(output(&mut script())?.trim() == NEXT);
    let found = |text: &str| {
        let files = ["deploy", "docs", "README.md", "Cargo.toml"].map(|part| scratch.join(part));
        let found = Command::new("grep").args(["-rF", text]).args(files).output()?.stdout;
        Ok::<_, anyhow::Error>(String::from_utf8_lossy(&found).lines().count())
    };
    ensure!(found(&format!("/weft:{VERSION}"))? == 0);
    ensure!(found(&format!("/weft:{NEXT}"))? >= 4 && found(&format!("ersion: {NEXT}"))? == 2);

    // GitHub renames files whose names have other characters, and their checksums are not found then.
    let out = pack(&scratch, &scratch, "out")?;
    let good = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    for name in contents(&out)?.keys() {
        ensure!(good(name), "{name}");
    }
    let package = out.join(format!("weft_{NEXT}_amd64.deb"));
    let version = output(Command::new("dpkg-deb").arg("-f").arg(package).arg("Version"))?;
    ensure!(version.trim() == "9.8.7~rc.1", "{version}: the release itself would be no upgrade");
    Ok(())
}

/// A copy of the checkout, with a stand-in for skopeo that logs its destination.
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
        for part in ["deploy", "Cargo.toml", "LICENSE", "CHANGELOG.md"] {
            output(Command::new("cp").arg("-r").arg(manifest::path(part)).arg(&*scratch))?;
        }
        stand_ins::install(&scratch, "skopeo", Self::SKOPEO)?;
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
    ensure!(release.contains(&format!("image: {NAME}:{VERSION}@sha256:")), "{release}");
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
fn a_version_has_notes() -> Result {
    let script = manifest::path("deploy/release/notes");
    let notes = output(Command::new("bash").arg(&script).arg(VERSION))?;
    ensure!(notes.lines().count() > 3, "{notes}");
    let error = output(Command::new("bash").arg(&script).arg("99.0.0")).err();
    ensure!(error.is_some_and(|error| error.to_string().contains("99.0.0")));
    Ok(())
}
