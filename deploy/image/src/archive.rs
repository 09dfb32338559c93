//! The two archive formats that container runtimes load.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tar::Builder;

use crate::layer::{EntryKind, add_entry};
use crate::{Image, sha256};

const INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_MEDIA_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_MEDIA_TYPE: &str = "application/vnd.oci.image.layer.v1.tar+gzip";

/// Returns a tar file with an OCI image layout (version 1.1 of the specification). If there are
/// images for several architectures, a runtime picks the one for its own.
pub fn oci(images: &[Image]) -> Result<Vec<u8>> {
    let first = images.first().context("an archive needs an image")?;
    let architectures: BTreeSet<&str> = images.iter().map(|image| image.arch.oci()).collect();
    ensure!(
        architectures.len() == images.len(),
        "two images of one archive are for the same architecture"
    );
    let mut tar = Builder::new(Vec::new());
    add_file(&mut tar, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    let mut entries = Vec::new();
    for image in images {
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "config": descriptor(CONFIG_MEDIA_TYPE, &image.config),
            "layers": [descriptor(LAYER_MEDIA_TYPE, &image.layer.gzip)],
            "annotations": image.annotations,
        }))?;
        for content in [image.config.as_slice(), &manifest, &image.layer.gzip] {
            add_blob(&mut tar, content)?;
        }
        let mut entry = descriptor(MANIFEST_MEDIA_TYPE, &manifest);
        entry["platform"] = json!({ "architecture": image.arch.oci(), "os": "linux" });
        entries.push(entry);
    }
    // A name can only refer to one entry of the archive. For several images, that entry is a nested
    // index.
    if entries.len() > 1 {
        let all = index(&entries)?;
        add_blob(&mut tar, &all)?;
        entries = vec![descriptor(INDEX_MEDIA_TYPE, &all)];
    }
    for entry in &mut entries {
        // containerd reads the name from the first annotation, and other tools from the second.
        entry["annotations"] = json!({
            "io.containerd.image.name": first.reference,
            "org.opencontainers.image.ref.name": first.reference,
        });
    }
    add_file(&mut tar, "index.json", &index(&entries)?)?;
    Ok(tar.into_inner()?)
}

fn index(entries: &[Value]) -> Result<Vec<u8>> {
    let index = json!({ "schemaVersion": 2, "mediaType": INDEX_MEDIA_TYPE, "manifests": entries });
    Ok(serde_json::to_vec(&index)?)
}

/// Returns the archive format that `docker save` writes and `docker load` reads.
pub fn docker(image: &Image) -> Result<Vec<u8>> {
    let config = format!("{}.json", hex(&image.id()));
    let layer = format!("{}/layer.tar", hex(&image.layer.diff_id));
    let manifest = serde_json::to_vec(&json!([{
        "Config": config,
        "RepoTags": [image.reference],
        "Layers": [layer],
    }]))?;
    let mut tar = Builder::new(Vec::new());
    add_file(&mut tar, "manifest.json", &manifest)?;
    add_file(&mut tar, &config, &image.config)?;
    add_file(&mut tar, &layer, &image.layer.tar)?;
    Ok(tar.into_inner()?)
}

fn add_file(tar: &mut Builder<Vec<u8>>, path: &str, content: &[u8]) -> Result<()> {
    add_entry(tar, path, EntryKind::File, content, 0)
}

fn add_blob(tar: &mut Builder<Vec<u8>>, content: &[u8]) -> Result<()> {
    add_file(tar, &format!("blobs/{}", sha256(content).replace(':', "/")), content)
}

fn descriptor(media_type: &str, blob: &[u8]) -> Value {
    json!({ "mediaType": media_type, "digest": sha256(blob), "size": blob.len() })
}

fn hex(digest: &str) -> &str {
    digest.strip_prefix("sha256:").unwrap_or(digest)
}
