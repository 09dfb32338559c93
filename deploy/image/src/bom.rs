//! Generates the software bill of materials (SBOM) of the binaries, in CycloneDX format.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::rfc3339;

/// The packages whose binaries are shipped.
const SHIPPED_PACKAGES: [&str; 4] = ["weft-agent", "weft-cni-shim", "weft-driver", "weft-kubectl"];

/// A crate that is part of the binaries: its entry in `cargo metadata`, and its dependencies.
pub(crate) struct ShippedCrate<'a> {
    pub(crate) package: &'a Value,
    dependencies: BTreeSet<String>,
}

/// Returns all crates that are part of the binaries, keyed by `NAME@VERSION`.
pub(crate) fn shipped_crates(metadata: &Value) -> Result<BTreeMap<String, ShippedCrate<'_>>> {
    let packages = by_id(&metadata["packages"])?;
    let nodes = by_id(&metadata["resolve"]["nodes"])?;
    let is_root = |package: &Value| SHIPPED_PACKAGES.iter().any(|name| package["name"] == *name);
    let mut pending: Vec<&str> =
        packages.iter().filter(|(_, package)| is_root(package)).map(|(id, _)| *id).collect();
    ensure!(
        pending.len() == SHIPPED_PACKAGES.len(),
        "the metadata does not contain all of {}",
        SHIPPED_PACKAGES.join(", ")
    );
    let mut found = BTreeMap::new();
    while let Some(id) = pending.pop() {
        let package =
            *packages.get(id).with_context(|| format!("{id} is not a package in the metadata"))?;
        let node =
            nodes.get(id).with_context(|| format!("{id} is missing from the dependency graph"))?;
        let used: Vec<&str> = list(&node["deps"])
            .filter(|edge| list(&edge["dep_kinds"]).any(|kind| kind["kind"].is_null()))
            .filter_map(|edge| edge["pkg"].as_str())
            .collect();
        let uses = used.iter().filter_map(|id| packages.get(id)).map(|one| reference(one));
        let uses = uses.collect();
        if found.insert(reference(package), ShippedCrate { package, dependencies: uses }).is_none()
        {
            pending.extend(used);
        }
    }
    Ok(found)
}

/// Returns the SBOM: the crates in the binaries, and the other `linked` libraries as names with
/// versions. `metadata` is the output of `cargo metadata`, and `lock` the contents of `Cargo.lock`,
/// which has the checksums.
pub fn bill_of_materials(
    metadata: &Value,
    lock: &str,
    linked: &[(&str, &str)],
    created: u64,
) -> Result<Value> {
    let found = shipped_crates(metadata)?;
    let checksums = checksums(lock);
    let is_root =
        |used: &ShippedCrate<'_>| SHIPPED_PACKAGES.iter().any(|name| used.package["name"] == *name);
    let roots: Vec<&String> =
        found.iter().filter(|(_, used)| is_root(used)).map(|(name, _)| name).collect();
    let mut dependencies = vec![json!({ "ref": "weft", "dependsOn": roots })];
    let mut components = Vec::new();
    for (name, used) in &found {
        dependencies.push(json!({ "ref": name, "dependsOn": used.dependencies }));
        components.push(component(used.package, &checksums));
    }
    for (name, version) in linked {
        let purl = format!("pkg:generic/{name}@{version}");
        components.push(json!({
            "type": "library", "bom-ref": purl, "name": name, "version": version, "purl": purl,
        }));
    }
    let licenses = json!([{ "expression": env!("CARGO_PKG_LICENSE") }]);
    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": rfc3339(created),
            "component": {
                "type": "application", "bom-ref": "weft", "name": "weft",
                "version": env!("CARGO_PKG_VERSION"), "licenses": licenses,
            },
        },
        "components": components,
        "dependencies": dependencies,
    }))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn by_id(value: &Value) -> Result<BTreeMap<&str, &Value>> {
    ensure!(value.is_array(), "the input is not the output of `cargo metadata`");
    Ok(list(value).filter_map(|one| Some((one["id"].as_str()?, one))).collect())
}

fn text<'a>(package: &'a Value, field: &str) -> &'a str {
    package[field].as_str().unwrap_or_default()
}

fn reference(package: &Value) -> String {
    format!("{}@{}", text(package, "name"), text(package, "version"))
}

fn component(package: &Value, checksums: &BTreeMap<String, &str>) -> Value {
    let name = reference(package);
    let mut component = json!({
        "type": "library", "bom-ref": name,
        "name": package["name"], "version": package["version"],
    });
    if let Some(license) = package["license"].as_str() {
        // Older crates separate licenses with `/` instead of using an SPDX expression.
        component["licenses"] = json!([{ "expression": license.replace('/', " OR ") }]);
    }
    // Workspace crates are not in a registry.
    if package["source"].is_string() {
        component["purl"] = format!("pkg:cargo/{name}").into();
    }
    if let Some(checksum) = checksums.get(&name) {
        component["hashes"] = json!([{ "alg": "SHA-256", "content": checksum }]);
    }
    component
}

/// Returns the checksum of each crate archive, keyed by `NAME@VERSION`.
fn checksums(lock: &str) -> BTreeMap<String, &str> {
    lock.split("[[package]]")
        .filter_map(|package| {
            let field = |name: &str| {
                let start = format!("{name} = \"");
                package.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix('"'))
            };
            Some((format!("{}@{}", field("name")?, field("version")?), field("checksum")?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_and_build_dependencies_are_not_listed() {
        let package = |name: &str, source: Value| json!({ "id": name, "name": name, "version": "1.0.0", "source": source, "license": "MIT/Zlib" });
        let uses =
            |name: &str, kind: Value| json!({ "pkg": name, "dep_kinds": [{ "kind": kind }] });
        let node = |id: &str, deps: Vec<Value>| json!({ "id": id, "deps": deps });
        let registry = json!("registry+x");
        let metadata = json!({
            "packages": [
                package("weft-agent", Value::Null),
                package("weft-cni-shim", Value::Null),
                package("weft-driver", Value::Null),
                package("weft-kubectl", Value::Null),
                package("serde", registry.clone()),
                package("cc", registry.clone()),
                package("proptest", registry),
            ],
            "resolve": { "nodes": [
                node("weft-agent", vec![
                    uses("serde", Value::Null), uses("cc", json!("build")), uses("proptest", json!("dev")),
                ]),
                node("weft-cni-shim", vec![uses("serde", Value::Null)]),
                node("weft-driver", vec![]),
                node("weft-kubectl", vec![]),
                node("serde", vec![]), node("cc", vec![]), node("proptest", vec![]),
            ] },
        });
        let lock = "version = 4\n\n[[package]]\nname = \"serde\"\nversion = \"1.0.0\"\n\
            source = \"x\"\nchecksum = \"ab12\"\n";
        let bill = bill_of_materials(&metadata, lock, &[("glibc", "2.36")], 0).unwrap();
        let names: Vec<_> = list(&bill["components"]).map(|one| text(one, "name")).collect();
        assert_eq!(
            names,
            ["serde", "weft-agent", "weft-cni-shim", "weft-driver", "weft-kubectl", "glibc"]
        );
        let serde = &bill["components"][0];
        assert_eq!(serde["purl"], "pkg:cargo/serde@1.0.0");
        assert_eq!(serde["hashes"][0]["content"], "ab12");
        assert_eq!(serde["licenses"][0]["expression"], "MIT OR Zlib");
        assert!(bill["components"][1]["purl"].is_null());
        let top = &bill["dependencies"][0]["dependsOn"];
        assert_eq!(
            *top,
            json!([
                "weft-agent@1.0.0",
                "weft-cni-shim@1.0.0",
                "weft-driver@1.0.0",
                "weft-kubectl@1.0.0"
            ])
        );
        assert_eq!(bill["metadata"]["timestamp"], "1970-01-01T00:00:00Z");
    }

    #[test]
    fn invalid_metadata_is_an_error() {
        assert!(bill_of_materials(&json!({}), "", &[], 0).is_err());
        let empty = json!({ "packages": [], "resolve": { "nodes": [] } });
        let error = bill_of_materials(&empty, "", &[], 0).unwrap_err().to_string();
        assert!(error.contains("weft-agent"), "{error}");
    }
}
