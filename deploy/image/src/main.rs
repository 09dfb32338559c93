//! Writes the image archives: `make image`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use weft_image::{Binary, Image, Labels, docker, oci, source_date};

/// The binaries in the image. The first is the entry point.
const BINARIES: [&str; 2] = ["agent", "weft"];

const USAGE: &str = "\
usage: weft-image --bin-dir DIR --out-dir DIR [--name NAME:TAG]

Writes weft-oci.tar and weft-docker.tar to --out-dir, with the static binaries
agent and weft from --bin-dir, and prints the size of each image.
With one --bin-dir per architecture, weft-oci.tar is a multi-architecture image,
and weft-docker.tar only contains the first architecture.
SOURCE_DATE_EPOCH sets the image's timestamp (default: 1970).
WEFT_COMMIT sets its revision label.";

struct Options {
    /// One directory per architecture.
    bin_dirs: Vec<PathBuf>,
    out_dir: PathBuf,
    reference: String,
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|a| a == "-h" || a == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match parse_options(&arguments).and_then(|options| run(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("weft-image: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn parse_options(arguments: &[String]) -> Result<Options> {
    let (mut bin_dirs, mut out_dir) = (Vec::new(), None);
    let mut reference = format!("localhost/weft:{}", env!("CARGO_PKG_VERSION"));
    let mut arguments = arguments.iter();
    while let Some(flag) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{flag} needs a value"));
        match flag.as_str() {
            "--bin-dir" => bin_dirs.push(PathBuf::from(value()?)),
            "--out-dir" => out_dir = Some(PathBuf::from(value()?)),
            "--name" => value()?.clone_into(&mut reference),
            _ => bail!("unknown argument {flag}\n{USAGE}"),
        }
    }
    ensure!(!bin_dirs.is_empty(), "--bin-dir is missing\n{USAGE}");
    Ok(Options {
        bin_dirs,
        out_dir: out_dir.with_context(|| format!("--out-dir is missing\n{USAGE}"))?,
        reference,
    })
}

fn run(options: &Options) -> Result<()> {
    let labels = Labels {
        reference: options.reference.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        created: source_date(std::env::var("SOURCE_DATE_EPOCH").ok().as_deref())?,
        revision: std::env::var("WEFT_COMMIT").ok().filter(|commit| !commit.is_empty()),
    };
    let images: Vec<Image> =
        options.bin_dirs.iter().map(|dir| build_image(dir, &labels)).collect::<Result<_>>()?;
    std::fs::create_dir_all(&options.out_dir)
        .with_context(|| format!("cannot create {}", options.out_dir.display()))?;
    write_archive(&options.out_dir.join("weft-oci.tar"), &oci(&images)?)?;
    // A Docker archive can only hold one architecture.
    if let Some(first) = images.first() {
        write_archive(&options.out_dir.join("weft-docker.tar"), &docker(first)?)?;
    }
    Ok(())
}

/// Builds an image from the binaries in `dir`.
fn build_image(dir: &Path, labels: &Labels) -> Result<Image> {
    let mut binaries = Vec::new();
    for name in BINARIES {
        let path = dir.join(name);
        let bytes = std::fs::read(&path)
            .with_context(|| format!("cannot read {}; build it first", path.display()))?;
        println!("{:>10} bytes  {name}", bytes.len());
        binaries.push(Binary { name: name.to_owned(), bytes });
    }
    let image = Image::build(&binaries, labels)?;
    println!(
        "{:>10} bytes  unpacked, {} compressed",
        image.unpacked_size(),
        image.compressed_size()
    );
    println!("{} for {}: {}", labels.reference, image.architecture(), image.id());
    Ok(image)
}

/// Replaces the file atomically, so that no partial archive is ever visible.
fn write_archive(path: &Path, bytes: &[u8]) -> Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, bytes)
        .and_then(|()| std::fs::rename(&temporary, path))
        .with_context(|| format!("cannot write {}", path.display()))?;
    println!("{:>10} bytes  {}", bytes.len(), path.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Options> {
        parse_options(&text.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn parses_arguments() {
        let all = parse("--bin-dir a --out-dir b --name r/weft:2").unwrap();
        assert_eq!((all.bin_dirs, all.out_dir), (vec!["a".into()], "b".into()));
        assert_eq!(all.reference, "r/weft:2");
        let both = parse("--bin-dir a --out-dir b --bin-dir c").unwrap();
        assert_eq!(both.bin_dirs, [PathBuf::from("a"), "c".into()]);
        for (bad, word) in [
            ("", "--bin-dir is missing"),
            ("--bin-dir a", "--out-dir is missing"),
            ("--bin-dir", "needs a value"),
            ("--what", "unknown argument --what"),
        ] {
            let error = format!("{:#}", parse(bad).err().unwrap());
            assert!(error.contains(word), "{bad}: {error}");
        }
    }
}
