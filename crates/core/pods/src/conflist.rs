//! Computes the desired content of `10-weft.conflist`: weft's own entry plus the plugins that other
//! software has added. Only [`read_appended`] performs I/O.
//!
//! Service meshes and administrators chain their plugins to weft's. Manual edits sometimes leave
//! comments or commas that are not valid JSON; the added plugins are preserved in that case too.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weft_config::text_encoding;
use weft_proto::cni::{OLDEST_VERSION, SpecVersion};

/// Name of the configuration file. It sorts before those of most other CNI plugins.
pub const CONFLIST: &str = "10-weft.conflist";
/// Name of a symlink to the configuration file that sorts before other plugins' files. It is used
/// while another CNI plugin keeps rewriting its own file.
pub const PRIORITY_CONFLIST: &str = "00-weft.conflist";
/// Name of the plugin binary.
pub const PLUGIN: &str = "weft";
/// Subdirectory next to the conflist, named after the network. libcni 1.3 and later append the
/// plugins in it to the conflist.
const APPENDED_DIR: &str = "weft";
/// Top-level keys that the administrator may set. For example, `disableCheck` is needed with
/// gVisor, because CHECK fails on what gVisor removes from an interface.
const PRESERVED_KEYS: [&str; 2] = ["disableCheck", "loadOnlyInlinedPlugins"];

/// The desired conflist.
#[derive(Debug, PartialEq, Eq)]
pub struct Merged {
    /// The file content.
    pub text: Vec<u8>,
    /// Why runtimes cannot use the existing file, and what happens to its plugins. `None` if it is
    /// usable.
    pub(crate) problem: Option<String>,
}

/// Merges weft's conflist `own` with the `existing` file. `appended` holds the plugins from
/// [`read_appended`]. If the existing file is already equivalent, its bytes are kept, regardless of
/// formatting.
pub fn merge(own: &str, existing: &[u8], appended: &[Value]) -> Merged {
    if existing.trim_ascii().is_empty() {
        return Merged { text: with_chained(own, &json!({}), appended), problem: None };
    }
    let (old, parse_error) = parse_lenient(existing);
    let (old, invalid) = match invalid_reason(&old) {
        None => (old, None),
        why => (Value::Null, why),
    };
    let list = with_chained(own, &old, appended);
    let problem = parse_error.or(invalid).map(|why| {
        let others: Vec<_> = plugin_types(&old).filter(|kind| *kind != PLUGIN).collect();
        match others.as_slice() {
            [] => format!("{why}; rewritten with only weft's own entry"),
            _ => format!("{why}; rewritten with {}", others.join(", ")),
        }
    });
    let same =
        problem.is_none() && serde_json::from_slice::<Value>(&list).is_ok_and(|new| new == old);
    Merged { text: if same { existing.to_vec() } else { list }, problem }
}

/// Parses JSON leniently. Also returns the reason why a runtime could not parse the text, if any.
fn parse_lenient(text: &[u8]) -> (Value, Option<String>) {
    if let Ok(value) = serde_json::from_slice(text) {
        return (value, None);
    }
    let saved = text_encoding::decode(text);
    let error = match serde_json::from_str(&saved.text) {
        Ok(value) if saved.malformed => return (value, Some("it is not valid UTF-8".to_owned())),
        Ok(value) => {
            let why = format!("it begins with a byte-order mark of {}", saved.encoding);
            return (value, Some(why));
        }
        Err(error) => error,
    };
    // JSON strings cannot span lines, so a line that starts with `#` is never inside a string.
    let is_not_comment = |line: &&str| !line.trim_start().starts_with('#');
    let bare = saved.text.lines().filter(is_not_comment).collect::<Vec<_>>().join("\n");
    let tree = jsonc_parser::parse_to_ast(&bare, &Default::default(), &Default::default());
    let value = tree.ok().and_then(|tree| Some(tree.value?.into())).unwrap_or_default();
    (value, Some(format!("it is not JSON: {error}")))
}

/// Returns the plugin types in a conflist.
fn plugin_types(list: &Value) -> impl Iterator<Item = &str> {
    let all = list["plugins"].as_array().into_iter().flatten();
    all.map(|plugin| plugin["type"].as_str().unwrap_or_default())
}

/// Returns the reason why a conflist is malformed or does not invoke weft, if any.
fn invalid_reason(list: &Value) -> Option<String> {
    if !list["plugins"].is_array() {
        return Some("it has no `plugins` list".to_owned());
    }
    if let Some(at) = plugin_types(list).position(str::is_empty) {
        return Some(format!("entry {} of `plugins` has no `type`", at + 1));
    }
    let calls_us = plugin_types(list).any(|kind| kind == PLUGIN);
    (!calls_us).then(|| format!("it does not include the plugin `{PLUGIN}`"))
}

/// Returns weft's conflist `own`, with the chained plugins and the [`PRESERVED_KEYS`] of the
/// conflist `old`. Service meshes re-add their plugin whenever it is missing, but pods started in
/// between would run without it.
fn with_chained(own: &str, old: &Value, appended: &[Value]) -> Vec<u8> {
    let mut list: Value = serde_json::from_str(own).unwrap_or_default();
    let Some(mut entry) = list.pointer_mut("/plugins/0").map(Value::take) else {
        return own.into();
    };
    let mut plugins = old["plugins"].as_array().cloned().unwrap_or_default();
    let at = plugins.iter().position(|plugin| plugin["type"] == PLUGIN).unwrap_or(0);
    plugins.retain(|plugin| plugin["type"] != PLUGIN);
    for key in PRESERVED_KEYS {
        if let Some(value) = parse_bool(&old[key]) {
            list[key] = json!(value);
        }
    }
    let appended = if list["loadOnlyInlinedPlugins"] == true { &[] } else { appended };
    let mut others = plugins.iter().chain(appended).peekable();
    if others.peek().is_some() {
        // Runtimes call all plugins of a conflist with one version, the highest in `cniVersions`.
        // An older plugin rejects that version, and then no pod can start. Every chainable plugin
        // supports the lowest version.
        if let Some(fields) = list.as_object_mut() {
            fields.remove("cniVersions");
        }
        list["cniVersion"] = json!(pinned_version(&old["cniVersion"]).unwrap_or(OLDEST_VERSION));
    }
    if others.any(limits_bandwidth) {
        // The bandwidth plugin fails permanently on an interface that already has a rate limit or a
        // clsact qdisc.
        if let Some(capabilities) = entry["capabilities"].as_object_mut() {
            capabilities.remove("bandwidth");
        }
        if let Some(fields) = entry.as_object_mut() {
            fields.remove("fastPath");
        }
    }
    plugins.insert(at, entry);
    list["plugins"] = Value::Array(plugins);
    format!("{list:#}\n").into_bytes()
}

/// Returns a conflist's `cniVersion` if it is older than weft's but supports chaining. An
/// administrator has then set it for a plugin that supports no newer version.
fn pinned_version(version: &Value) -> Option<&'static str> {
    let version = SpecVersion::parse(version.as_str()?).ok()?;
    let before = SpecVersion::V0_3_0..SpecVersion::V0_4_0;
    before.contains(&version).then(|| version.as_str())
}

/// Parses a boolean as runtimes do: a JSON boolean, or the string "true" or "false". Runtimes
/// reject a conflist with any other value, and those before libcni 1.0 also reject strings.
fn parse_bool(value: &Value) -> Option<bool> {
    let word = value.as_str().unwrap_or_default().to_ascii_lowercase();
    value.as_bool().or_else(|| word.parse().ok())
}

fn limits_bandwidth(plugin: &Value) -> bool {
    let declared = plugin["capabilities"]["bandwidth"].as_bool();
    plugin["type"] == "bandwidth" || declared == Some(true)
}

/// The plugins that libcni appends to the conflist.
#[derive(Debug, Default)]
pub struct Appended {
    /// The configuration of each plugin.
    pub plugins: Vec<Value>,
    /// The first file that libcni cannot parse, and the reason.
    pub(crate) damaged: Option<(PathBuf, String)>,
}

/// Reads the plugin files in [`APPENDED_DIR`], which libcni appends to weft's conflist. `dir` is
/// the directory of the conflist.
pub fn read_appended(dir: &Path) -> Appended {
    let entries = fs::read_dir(dir.join(APPENDED_DIR)).into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_dir()));
    let mut paths: Vec<PathBuf> = files.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    paths.sort_unstable();
    let mut found = Appended::default();
    for path in paths {
        // Ignore a file that was removed in the meantime.
        let Ok(text) = fs::read(&path) else { continue };
        let why = match serde_json::from_slice::<Value>(&text) {
            Ok(plugin) if plugin["type"].as_str().is_some_and(|kind| !kind.is_empty()) => {
                found.plugins.push(plugin);
                continue;
            }
            Ok(_) => "it has no `type`".to_owned(),
            Err(error) => format!("it is not JSON: {error}"),
        };
        found.damaged.get_or_insert((path, why));
    }
    found
}

/// Returns true if runtimes read a file with this name as CNI configuration.
pub fn is_config_file(name: &str) -> bool {
    [".conf", ".conflist", ".json"].iter().any(|end| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use weft_proto::cni::{ConflistOptions, conflist};
    use weft_testkit::TempDir;

    use super::*;

    /// The conflist that the previous release wrote.
    const RELEASED: &str = r#"{
  "cniVersion": "1.0.0",
  "cniVersions": [
    "1.0.0",
    "1.1.0"
  ],
  "disableGC": true,
  "name": "weft",
  "plugins": [
    {
      "capabilities": {
        "bandwidth": true,
        "portMappings": true
      },
      "type": "weft"
    }
  ]
}
"#;

    fn own() -> String {
        conflist(&ConflistOptions { fast_path: true, ..ConflistOptions::default() })
    }

    fn merged(there: &Value) -> Value {
        let Merged { text, problem } = merge(&own(), there.to_string().as_bytes(), &[]);
        assert_eq!(problem, None, "{there}");
        serde_json::from_slice(&text).unwrap()
    }

    fn released() -> Value {
        serde_json::from_str(RELEASED).unwrap()
    }

    fn with_plugin(mut list: Value, plugin: Value) -> Value {
        list["plugins"].as_array_mut().unwrap().push(plugin);
        list
    }

    #[test]
    fn the_conflist_of_an_earlier_release_is_rewritten() {
        let own = conflist(&ConflistOptions::default());
        let expected = Merged { text: own.clone().into_bytes(), problem: None };
        assert_eq!(merge(&own, RELEASED.as_bytes(), &[]), expected);
        assert_eq!(merge(&own, own.as_bytes(), &[]), expected);
        assert_eq!(merge(&own, b"\n", &[]), expected);
    }

    /// Runtimes call chained plugins with the conflist's version.
    #[test]
    fn chained_plugins_lower_the_cni_version() {
        let mesh = with_plugin(released(), json!({"type": "istio-cni"}));
        // The conflist as the previous release left it after merging.
        let mut settled = mesh.clone();
        settled.as_object_mut().unwrap().remove("cniVersions");
        for list in [mesh, settled] {
            let merged = merged(&list);
            assert_eq!(merged["cniVersion"], "0.4.0");
            assert_eq!(merged.get("cniVersions"), None);
            assert_eq!(merged["plugins"][1], json!({"type": "istio-cni"}));
        }
        for (set, expected) in [("0.3.1", "0.3.1"), ("0.2.0", "0.4.0"), ("1.1.0", "0.4.0")] {
            let mut list = with_plugin(released(), json!({"type": "old"}));
            list["cniVersion"] = json!(set);
            assert_eq!(merged(&list)["cniVersion"], expected);
        }
    }

    #[test]
    fn an_administrators_additions_are_preserved() {
        let limits = json!({"type": "bandwidth", "capabilities": {"bandwidth": true}});
        let own = json!({"type": "weft", "capabilities": {"portMappings": true, "dns": true}});
        for (disabled, stays) in [(json!(true), true), (json!("True"), true), (json!(1), false)] {
            let mut there = with_plugin(released(), limits.clone());
            there["disableCheck"] = disabled;
            let merged = merged(&there);
            assert_eq!(merged["plugins"], json!([own, limits]), "one limit for each interface");
            assert_eq!(merged.get("disableCheck"), stays.then_some(&json!(true)));
        }
    }

    #[test]
    fn appended_plugins_count_as_chained() {
        let dir = TempDir::new();
        assert!(read_appended(&dir).plugins.is_empty());
        fs::create_dir_all(dir.join("weft/10.conf")).unwrap();
        for (name, text) in [
            ("20.conf", r#"{"type": "bandwidth"}"#),
            ("30.conflist", "{"),
            ("40.conf", "{"),
            ("50.conf", r#"{"cniVersion": "0.4.0"}"#),
        ] {
            fs::write(dir.join("weft").join(name), text).unwrap();
        }
        let found = read_appended(&dir);
        assert_eq!(found.plugins, [json!({"type": "bandwidth"})]);
        let (path, why) = found.damaged.unwrap();
        assert!(path.ends_with("weft/40.conf"), "{}", path.display());
        assert!(why.contains("not JSON") && why.contains("line 1"), "{why}");
        let list = |there: &str| -> Value {
            serde_json::from_slice(&merge(&own(), there.as_bytes(), &found.plugins).text).unwrap()
        };
        let merged = list("");
        assert_eq!((&merged["cniVersion"], merged.get("cniVersions")), (&json!("0.4.0"), None));
        assert_eq!(
            merged["plugins"],
            json!([{"type": "weft", "capabilities": {"portMappings": true, "dns": true}}])
        );
        let mut alone = released();
        alone["loadOnlyInlinedPlugins"] = json!(true);
        let merged = list(&alone.to_string());
        assert!(merged["cniVersions"].is_array() && merged["plugins"][0]["fastPath"] == true);
        assert_eq!(merged["loadOnlyInlinedPlugins"], true);
    }

    #[test]
    fn added_plugins_survive_syntax_errors() {
        let good = format!("{:#}", with_plugin(released(), json!({"type": "tuning", "mtu": 1400})));
        let expected = merged(&serde_json::from_str(&good).unwrap());
        let utf16 = |text: &str| -> Vec<u8> {
            "\u{feff}"
                .encode_utf16()
                .chain(text.encode_utf16())
                .flat_map(u16::to_le_bytes)
                .collect()
        };
        for (what, text, why) in [
            ("a mark", format!("\u{feff}{good}").into_bytes(), "byte-order mark of UTF-8"),
            ("Notepad's Unicode", utf16(&good), "byte-order mark of UTF-16LE"),
            (
                "a comma",
                good.replace("\"tuning\"", "\"tuning\",").into_bytes(),
                "trailing comma at line 20 column",
            ),
            ("no comma", good.replace("1400,", "1400").into_bytes(), "line 19 column"),
            ("a comment", good.replace("1400,", "1400, // jumbo").into_bytes(), "line 18 column"),
            ("another comment", format!("# ours\n{good}").into_bytes(), "line 1 column 1"),
        ] {
            let Merged { text, problem } = merge(&own(), &text, &[]);
            let problem = problem.expect(what);
            assert!(
                problem.contains(why) && problem.ends_with("rewritten with tuning"),
                "{what}: {problem}"
            );
            assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), expected, "{what}");
        }
    }

    #[test]
    fn an_unusable_conflist_is_reported_and_rewritten() {
        for (there, why) in [
            ("{", "EOF while parsing an object at line 1 column 1"),
            ("[]", "no `plugins` list"),
            (r#"{"plugins":[]}"#, "does not include the plugin `weft`"),
            (r#"{"plugins":[{"type":"weave-net"}]}"#, "does not include the plugin `weft`"),
            (r#"{"plugins":[{"type":"weft"},7]}"#, "entry 2 of `plugins` has no `type`"),
        ] {
            let Merged { text, problem } = merge(&own(), there.as_bytes(), &[]);
            assert_eq!(String::from_utf8(text).unwrap(), own(), "{there}");
            let problem = problem.expect(there);
            assert!(
                problem.contains(why) && problem.ends_with("rewritten with only weft's own entry"),
                "{problem}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn merge_never_panics(text in "\\PC{0,60}|[\\[\\]{}\":,/#a-z0-9 \n]{0,60}") {
            let Merged { text, .. } = merge(&own(), text.as_bytes(), &[]);
            let list: Value = serde_json::from_slice(&text).unwrap();
            proptest::prop_assert!(plugin_types(&list).any(|kind| kind == PLUGIN));
        }
    }
}
