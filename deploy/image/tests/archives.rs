//! Verifies the archives as container runtimes read them.

#![allow(clippy::unwrap_used, reason = "test helpers")]

use std::collections::BTreeMap;
use std::io::Read;

use ring::digest::{SHA256, digest};
use serde_json::Value;
use weft_image::{Binary, Image, Labels, docker, oci};

const X86_64: u8 = 62;
const AARCH64: u8 = 183;

/// Returns a file whose header says that it is a static x86-64 binary.
fn fake_binary(name: &str, filler: u8) -> Binary {
    fake_binary_for(X86_64, name, filler)
}

fn fake_binary_for(machine: u8, name: &str, filler: u8) -> Binary {
    let mut bytes = b"\x7fELF\x02\x01".to_vec();
    bytes.resize(64, 0);
    bytes[18] = machine;
    bytes.extend(vec![filler; 5000]);
    Binary { name: name.to_owned(), bytes }
}

fn labels() -> Labels {
    Labels {
        reference: "registry.example.com:5000/net/weft:0.9".to_owned(),
        version: "0.9".to_owned(),
        created: 1_700_000_000,
        revision: Some("0123abc".to_owned()),
    }
}

fn image() -> Image {
    Image::build(&[fake_binary("agent", 1), fake_binary("weft", 2)], &labels()).unwrap()
}

/// Returns the mode and contents of each tar entry, keyed by path. Asserts that UID and GID are 0.
fn entries(tar: &[u8]) -> BTreeMap<String, (u32, Vec<u8>)> {
    let mut out = BTreeMap::new();
    for entry in tar::Archive::new(tar).entries().unwrap() {
        let mut entry = entry.unwrap();
        let header = entry.header().clone();
        assert_eq!((header.uid().unwrap(), header.gid().unwrap()), (0, 0));
        let path = entry.path().unwrap().display().to_string();
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        out.insert(path, (header.mode().unwrap(), content));
    }
    out
}

fn hex(bytes: &[u8]) -> String {
    digest(&SHA256, bytes).as_ref().iter().map(|b| format!("{b:02x}")).collect()
}

/// Returns the blob that `descriptor` refers to, and verifies its digest and size.
fn blob(files: &BTreeMap<String, (u32, Vec<u8>)>, descriptor: &Value) -> Vec<u8> {
    let (algorithm, hash) = descriptor["digest"].as_str().unwrap().split_once(':').unwrap();
    let content = files[&format!("blobs/{algorithm}/{hash}")].1.clone();
    assert_eq!(
        (hex(&content).as_str(), content.len() as u64),
        (hash, descriptor["size"].as_u64().unwrap())
    );
    content
}

fn check_layer(tar: &[u8]) {
    let files = entries(tar);
    let names: Vec<_> = files.keys().map(String::as_str).collect();
    assert_eq!(names, ["usr/", "usr/bin/", "usr/bin/agent", "usr/bin/weft"]);
    assert!(files.values().all(|(mode, _)| *mode == 0o755));
    assert_eq!(files["usr/bin/agent"].1, fake_binary("agent", 1).bytes);
    assert_eq!(files["usr/bin/weft"].1, fake_binary("weft", 2).bytes);
}

#[test]
fn every_blob_of_the_oci_archive_matches_its_descriptor() {
    let files = entries(&oci(&[image()]).unwrap());
    let json = |path: &str| -> Value { serde_json::from_slice(&files[path].1).unwrap() };
    let blob = |descriptor: &Value| blob(&files, descriptor);
    assert_eq!(json("oci-layout")["imageLayoutVersion"], "1.0.0");
    let index = json("index.json");
    let entry = &index["manifests"][0];
    assert_eq!(entry["platform"]["architecture"], "amd64");
    for name in ["io.containerd.image.name", "org.opencontainers.image.ref.name"] {
        assert_eq!(entry["annotations"][name], labels().reference);
    }
    let manifest: Value = serde_json::from_slice(&blob(entry)).unwrap();
    let config: Value = serde_json::from_slice(&blob(&manifest["config"])).unwrap();
    let gzip = blob(&manifest["layers"][0]);
    let mut tar = Vec::new();
    flate2::read::GzDecoder::new(gzip.as_slice()).read_to_end(&mut tar).unwrap();
    assert_eq!(config["rootfs"]["diff_ids"][0], format!("sha256:{}", hex(&tar)));
    assert_eq!(config["config"]["Entrypoint"][0], "/usr/bin/agent");
    assert_eq!(config["created"], "2023-11-14T22:13:20Z");
    assert_eq!(config["config"]["Labels"]["org.opencontainers.image.revision"], "0123abc");
    // Only the layout, the index and three blobs.
    assert_eq!(files.len(), 5);
    check_layer(&tar);
}

#[test]
fn images_for_two_architectures_share_one_name() {
    let arm = [fake_binary_for(AARCH64, "agent", 3), fake_binary_for(AARCH64, "weft", 4)];
    let arm = Image::build(&arm, &labels()).unwrap();
    let both = [image(), arm];
    let files = entries(&oci(&both).unwrap());
    let read = |descriptor: &Value| -> Value {
        serde_json::from_slice(&blob(&files, descriptor)).unwrap()
    };
    let top: Value = serde_json::from_slice(&files["index.json"].1).unwrap();
    // With more than one entry, tools either ask which to use or take the last one with that name.
    let [entry] = top["manifests"].as_array().unwrap().as_slice() else { panic!("{top}") };
    assert_eq!(entry["annotations"]["io.containerd.image.name"], labels().reference);
    let index = read(entry);
    assert_eq!(index["mediaType"], entry["mediaType"]);
    let manifests = index["manifests"].as_array().unwrap();
    assert_eq!(manifests.len(), 2);
    for ((manifest, image), name) in manifests.iter().zip(&both).zip(["amd64", "arm64"]) {
        assert_eq!(manifest["platform"]["architecture"], name);
        let manifest = read(manifest);
        assert_eq!(manifest["config"]["digest"], image.id());
        assert_eq!(read(&manifest["config"])["architecture"], name);
        assert!(!blob(&files, &manifest["layers"][0]).is_empty());
    }
    // The layout, two indexes, and three blobs for each architecture.
    assert_eq!(files.len(), 9);
    let error = oci(&[image(), image()]).unwrap_err().to_string();
    assert!(error.contains("same architecture"), "{error}");
}

#[test]
fn the_docker_archive_holds_the_same_image() {
    let image = image();
    let files = entries(&docker(&image).unwrap());
    let manifest: Value = serde_json::from_slice(&files["manifest.json"].1).unwrap();
    assert_eq!(manifest[0]["RepoTags"][0], labels().reference);
    let config = &files[manifest[0]["Config"].as_str().unwrap()].1;
    assert_eq!(format!("sha256:{}", hex(config)), image.id());
    let tar = &files[manifest[0]["Layers"][0].as_str().unwrap()].1;
    let config: Value = serde_json::from_slice(config).unwrap();
    assert_eq!(config["rootfs"]["diff_ids"][0], format!("sha256:{}", hex(tar)));
    assert_eq!(tar.len(), image.unpacked_size());
    check_layer(tar);
}

#[test]
fn archives_are_reproducible() {
    let (one, other) = (image(), image());
    assert_eq!(docker(&one).unwrap(), docker(&other).unwrap());
    let changed =
        Image::build(&[fake_binary("agent", 1), fake_binary("weft", 3)], &labels()).unwrap();
    assert_ne!(changed.id(), one.id());
    assert_eq!(oci(&[one]).unwrap(), oci(&[other]).unwrap());
}

#[test]
fn scripts_and_mixed_architectures_are_rejected() {
    let script = Binary { name: "agent".to_owned(), bytes: b"#!/bin/sh\n".to_vec() };
    let error = Image::build(&[script], &labels()).unwrap_err().to_string();
    assert!(error.starts_with("agent: not a 64-bit"), "{error}");
    let arm = fake_binary_for(AARCH64, "weft", 2);
    let error = Image::build(&[fake_binary("agent", 1), arm], &labels()).unwrap_err().to_string();
    assert!(error.contains("weft is for a different architecture than agent"), "{error}");
}
