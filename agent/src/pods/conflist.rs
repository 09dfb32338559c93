//! What is to be in `10-weft.conflist`: weft's own entry, and what others have added. Pure, but for
//! [`appended`].
//!
//! Service meshes and administrators chain their plugins to weft's. People also leave comments and
//! commas that JSON does not know; what they added is worth as much then.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use weft_proto::cni::{OLDEST_VERSION, SpecVersion};

use super::cni::PLUGIN;
use weft_config::saved;

/// Directory beside the list, named after the network, whose plugins libcni appends from 1.3 on.
const APPENDED: &str = "weft";
/// Keys at the top of the list that are its administrator's to set. CHECK misses what gVisor takes
/// off an interface.
const KEPT: [&str; 2] = ["disableCheck", "loadOnlyInlinedPlugins"];

/// The list as it is to be.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Merged {
    /// Of the file.
    pub(crate) text: Vec<u8>,
    /// Why no runtime can use what is there, and what becomes of the plugins in it.
    pub(crate) fault: Option<String>,
}

/// `own` is weft's list, `there` the file as it is, `appended` the plugins of [`appended`]. A file
/// that says the right thing already, in whatever layout, stays to the byte.
pub(crate) fn merge(own: &str, there: &[u8], appended: &[Value]) -> Merged {
    if there.trim_ascii().is_empty() {
        return Merged { text: with_chained(own, &json!({}), appended), fault: None };
    }
    let (old, unread) = read(there);
    let (old, misfit) = match misfit(&old) {
        None => (old, None),
        why => (Value::Null, why),
    };
    let list = with_chained(own, &old, appended);
    let fault = unread.or(misfit).map(|why| {
        let others: Vec<_> = plugins(&old).filter(|kind| *kind != PLUGIN).collect();
        match others.as_slice() {
            [] => format!("{why}; weft's own entry alone was written anew"),
            _ => format!("{why}; written anew with {}", others.join(", ")),
        }
    });
    let same =
        fault.is_none() && serde_json::from_slice::<Value>(&list).is_ok_and(|new| new == old);
    Merged { text: if same { there.to_vec() } else { list }, fault }
}

/// JSON, or what it is meant to be; and what keeps a runtime from reading it.
fn read(text: &[u8]) -> (Value, Option<String>) {
    if let Ok(value) = serde_json::from_slice(text) {
        return (value, None);
    }
    let saved = saved::read(text);
    let error = match serde_json::from_str(&saved.text) {
        Ok(value) if saved.broken => return (value, Some("it is not text in UTF-8".to_owned())),
        Ok(value) => {
            let why = format!("it begins with a byte-order mark of {}", saved.encoding);
            return (value, Some(why));
        }
        Err(error) => error,
    };
    // No text of JSON goes over several lines, so none begins with the end of one.
    let comment = |line: &&str| !line.trim_start().starts_with('#');
    let bare = saved.text.lines().filter(comment).collect::<Vec<_>>().join("\n");
    let tree = jsonc_parser::parse_to_ast(&bare, &Default::default(), &Default::default());
    let value = tree.ok().and_then(|tree| Some(tree.value?.into())).unwrap_or_default();
    (value, Some(format!("it is not JSON: {error}")))
}

/// Types of the plugins in a list.
fn plugins(list: &Value) -> impl Iterator<Item = &str> {
    let all = list["plugins"].as_array().into_iter().flatten();
    all.map(|plugin| plugin["type"].as_str().unwrap_or_default())
}

/// Why a list does not lead to weft.
fn misfit(list: &Value) -> Option<String> {
    if !list["plugins"].is_array() {
        return Some("it has no list `plugins`".to_owned());
    }
    if let Some(at) = plugins(list).position(str::is_empty) {
        return Some(format!("entry {} of `plugins` has no `type`", at + 1));
    }
    let calls_us = plugins(list).any(|kind| kind == PLUGIN);
    (!calls_us).then(|| format!("no plugin in it is `{PLUGIN}`"))
}

/// `own` with the plugins that others have chained to ours in the list `old`, and with its
/// administrator's keys. Service meshes add theirs again whenever they are missing: pods started in
/// between would be without.
fn with_chained(own: &str, old: &Value, appended: &[Value]) -> Vec<u8> {
    let mut list: Value = serde_json::from_str(own).unwrap_or_default();
    let Some(mut entry) = list.pointer_mut("/plugins/0").map(Value::take) else {
        return own.into();
    };
    let mut plugins = old["plugins"].as_array().cloned().unwrap_or_default();
    let at = plugins.iter().position(|plugin| plugin["type"] == PLUGIN).unwrap_or(0);
    plugins.retain(|plugin| plugin["type"] != PLUGIN);
    for key in KEPT {
        if let Some(value) = truth(&old[key]) {
            list[key] = json!(value);
        }
    }
    let appended = if list["loadOnlyInlinedPlugins"] == true { &[] } else { appended };
    let mut others = plugins.iter().chain(appended).peekable();
    if others.peek().is_some() {
        // Runtimes call all plugins of a list with one version, the highest of these, and one that
        // is older refuses: no pod could start. All that can be chained speak the lowest.
        if let Some(fields) = list.as_object_mut() {
            fields.remove("cniVersions");
        }
        list["cniVersion"] = json!(older(&old["cniVersion"]).unwrap_or(OLDEST_VERSION));
    }
    if others.any(limits_bandwidth) {
        // It fails for ever where an interface has a limit already, or a place for programs.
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

/// A version below ours that knows chains: somebody has set it for a plugin that speaks no other.
fn older(version: &Value) -> Option<&'static str> {
    let version = SpecVersion::parse(version.as_str()?).ok()?;
    let before = SpecVersion::V0_3_0..SpecVersion::V0_4_0;
    before.contains(&version).then(|| version.as_str())
}

/// As runtimes read it, which refuse a list that says anything else. Those before libcni 1.0 refuse
/// a text as well.
fn truth(value: &Value) -> Option<bool> {
    let word = value.as_str().unwrap_or_default().to_ascii_lowercase();
    value.as_bool().or_else(|| word.parse().ok())
}

fn limits_bandwidth(plugin: &Value) -> bool {
    let declared = plugin["capabilities"]["bandwidth"].as_bool();
    plugin["type"] == "bandwidth" || declared == Some(true)
}

/// Plugins that libcni appends to the list.
#[derive(Debug, Default)]
pub(crate) struct Appended {
    pub(crate) plugins: Vec<Value>,
    /// A file among them that it cannot read, and why.
    pub(crate) damaged: Option<(PathBuf, String)>,
}

/// Reads them from the directory of the list.
pub(crate) fn appended(dir: &Path) -> Appended {
    let entries = fs::read_dir(dir.join(APPENDED)).into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_dir()));
    let mut paths: Vec<PathBuf> = files.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    paths.sort_unstable();
    let mut found = Appended::default();
    for path in paths {
        // One that goes at this moment is no fault.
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

#[cfg(test)]
mod tests {
    use weft_proto::cni::{ConflistOptions, conflist};

    use super::*;
    use weft_testkit::TempDir;

    /// What the version before wrote.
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
        let Merged { text, fault } = merge(&own(), there.to_string().as_bytes(), &[]);
        assert_eq!(fault, None, "{there}");
        serde_json::from_slice(&text).unwrap()
    }

    fn released() -> Value {
        serde_json::from_str(RELEASED).unwrap()
    }

    fn with(mut list: Value, plugin: Value) -> Value {
        list["plugins"].as_array_mut().unwrap().push(plugin);
        list
    }

    #[test]
    fn the_list_of_an_earlier_version_is_written_anew() {
        let own = conflist(&ConflistOptions::default());
        let expected = Merged { text: own.clone().into_bytes(), fault: None };
        assert_eq!(merge(&own, RELEASED.as_bytes(), &[]), expected);
        assert_eq!(merge(&own, own.as_bytes(), &[]), expected);
        assert_eq!(merge(&own, b"\n", &[]), expected);
    }

    /// Runtimes call them with the list's version.
    #[test]
    fn the_oldest_of_chained_plugins_decides() {
        let mesh = with(released(), json!({"type": "istio-cni"}));
        // As the earlier version settled it.
        let mut settled = mesh.clone();
        settled.as_object_mut().unwrap().remove("cniVersions");
        for list in [mesh, settled] {
            let merged = merged(&list);
            assert_eq!(merged["cniVersion"], "0.4.0");
            assert_eq!(merged.get("cniVersions"), None);
            assert_eq!(merged["plugins"][1], json!({"type": "istio-cni"}));
        }
        for (set, expected) in [("0.3.1", "0.3.1"), ("0.2.0", "0.4.0"), ("1.1.0", "0.4.0")] {
            let mut list = with(released(), json!({"type": "old"}));
            list["cniVersion"] = json!(set);
            assert_eq!(merged(&list)["cniVersion"], expected);
        }
    }

    #[test]
    fn what_an_administrator_adds_works() {
        let limits = json!({"type": "bandwidth", "capabilities": {"bandwidth": true}});
        let own = json!({"type": "weft", "capabilities": {"portMappings": true}});
        for (disabled, stays) in [(json!(true), true), (json!("True"), true), (json!(1), false)] {
            let mut there = with(released(), limits.clone());
            there["disableCheck"] = disabled;
            let merged = merged(&there);
            assert_eq!(merged["plugins"], json!([own, limits]), "one limit for each interface");
            assert_eq!(merged.get("disableCheck"), Some(&json!(true)).filter(|_| stays));
        }
    }

    #[test]
    fn what_a_runtime_appends_counts_as_chained() {
        let dir = TempDir::new();
        assert!(appended(&dir).plugins.is_empty());
        fs::create_dir_all(dir.join("weft/10.conf")).unwrap();
        for (name, text) in [
            ("20.conf", r#"{"type": "bandwidth"}"#),
            ("30.conflist", "{"),
            ("40.conf", "{"),
            ("50.conf", r#"{"cniVersion": "0.4.0"}"#),
        ] {
            fs::write(dir.join("weft").join(name), text).unwrap();
        }
        let found = appended(&dir);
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
            json!([{"type": "weft", "capabilities": {"portMappings": true}}])
        );
        let mut alone = released();
        alone["loadOnlyInlinedPlugins"] = json!(true);
        let merged = list(&alone.to_string());
        assert!(merged["cniVersions"].is_array() && merged["plugins"][0]["fastPath"] == true);
        assert_eq!(merged["loadOnlyInlinedPlugins"], true);
    }

    #[test]
    fn what_was_added_survives_a_slip_of_the_pen() {
        let good = format!("{:#}", with(released(), json!({"type": "tuning", "mtu": 1400})));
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
            let Merged { text, fault } = merge(&own(), &text, &[]);
            let fault = fault.expect(what);
            assert!(
                fault.contains(why) && fault.ends_with("written anew with tuning"),
                "{what}: {fault}"
            );
            assert_eq!(serde_json::from_slice::<Value>(&text).unwrap(), expected, "{what}");
        }
    }

    #[test]
    fn what_leads_nowhere_is_named() {
        for (there, why) in [
            ("{", "EOF while parsing an object at line 1 column 1"),
            ("[]", "no list `plugins`"),
            (r#"{"plugins":[]}"#, "no plugin in it is `weft`"),
            (r#"{"plugins":[{"type":"weave-net"}]}"#, "no plugin in it is `weft`"),
            (r#"{"plugins":[{"type":"weft"},7]}"#, "entry 2 of `plugins` has no `type`"),
        ] {
            let Merged { text, fault } = merge(&own(), there.as_bytes(), &[]);
            assert_eq!(String::from_utf8(text).unwrap(), own(), "{there}");
            let fault = fault.expect(there);
            assert!(
                fault.contains(why) && fault.ends_with("own entry alone was written anew"),
                "{fault}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn no_file_makes_it_panic(text in "\\PC{0,60}|[\\[\\]{}\":,/#a-z0-9 \n]{0,60}") {
            let Merged { text, .. } = merge(&own(), text.as_bytes(), &[]);
            let list: Value = serde_json::from_slice(&text).unwrap();
            proptest::prop_assert!(plugins(&list).any(|kind| kind == PLUGIN));
        }
    }
}
