//! Sibling modules must not import each other in a cycle, in any folder of any product crate.
//!
//! A module depends on a sibling if any non-test code in or below it names an item in or below that
//! sibling. A re-exported name counts as the module that defines it. Paths between a module and its
//! own ancestors are not dependencies.
//!
//! This file needs only `std`, so `rustc --edition 2024 --test` builds it on its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};

/// Limits how many imports one lookup follows, because `use anyhow::anyhow` refers to itself.
const MAX_IMPORT_DEPTH: usize = 8;

/// The segments of a path. A module's path starts below the crate root.
type Segments = Vec<String>;

/// For each module, the siblings that it depends on, each with one import as evidence.
type Graph = BTreeMap<Segments, BTreeMap<Segments, String>>;

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the length of the comment or literal at the start of `text`, if there is one.
fn comment_or_literal_len(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    if text.starts_with("/*") {
        return Some(text.find("*/")? + 2);
    }
    let unprefixed = text.strip_prefix(['b', 'c']).unwrap_or(text);
    if let Some(raw) = unprefixed.strip_prefix('r') {
        let hashes = raw.len() - raw.trim_start_matches('#').len();
        let body = raw[hashes..].strip_prefix('"')?;
        let end = body.find(&format!("\"{}", &raw[..hashes]))?;
        return Some(text.len() - body.len() + end + 1 + hashes);
    }
    let mut chars = text.char_indices();
    let quote = chars.next().map(|(_, c)| c).filter(|c| matches!(c, '"' | '\''))?;
    let mut ahead = text.chars().skip(1);
    let is_lifetime = quote == '\'' && ahead.next() != Some('\\') && ahead.next() != Some('\'');
    while let Some((at, c)) = chars.next().filter(|_| !is_lifetime) {
        if c == quote {
            return Some(at + 1);
        } else if c == '\\' {
            chars.next();
        }
    }
    None
}

/// Splits Rust source into words, `::` and single characters, without comments and literals.
fn tokenize(source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = source.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = comment_or_literal_len(rest).unwrap_or_else(|| {
            let len = match rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()) {
                0 if rest.starts_with("::") => 2,
                0 => first.len_utf8(),
                word => word,
            };
            tokens.push(&rest[..len]);
            len
        });
        rest = rest[len..].trim_start();
    }
    tokens
}

/// Returns the number of tokens in the item, field or statement at the start of `tokens`.
fn item_len(tokens: &[&str]) -> usize {
    let (mut depth, mut has_keyword) = (0, false);
    for (at, &token) in tokens.iter().enumerate() {
        match (token, depth) {
            (")" | "]" | "}", 0) => return at,
            (";", 0) | ("}", 1) => return at + 1,
            // A comma ends a field. In an item, it separates generic parameters.
            (",", 0) if !has_keyword => return at + 1,
            ("fn" | "impl" | "struct" | "enum" | "trait" | "type" | "const" | "static", 0) => {
                has_keyword = true;
            }
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

#[derive(Default)]
struct Module {
    file: PathBuf,
    /// The names of the items defined here.
    items: BTreeSet<String>,
    /// The path behind each name that a `use` brings into scope.
    imports: BTreeMap<String, Segments>,
    /// The paths of glob imports.
    globs: Vec<Segments>,
    /// Every path in the module's code, as written.
    paths: BTreeSet<Segments>,
}

impl Module {
    /// Records the imports of a `use` tree. `tokens` is the text between `use` and `;`.
    fn add_use_tree(&mut self, tokens: &[&str]) {
        let (mut path, mut prefix_lens, mut alias) = (Segments::new(), vec![0], None);
        let mut tokens = tokens.iter().copied().chain([","]);
        while let Some(token) = tokens.next() {
            match token {
                "::" => {}
                "self" if !path.is_empty() => alias = path.last().cloned(),
                "as" => alias = tokens.next().map(String::from),
                "{" => prefix_lens.push(path.len()),
                "*" => {
                    self.globs.push(path.clone());
                    alias = Some(token.into());
                }
                "," | "}" => {
                    if let Some(name) = alias.take() {
                        self.imports.insert(name, path.clone());
                        self.paths.insert(path.clone());
                    }
                    if token == "}" {
                        prefix_lens.pop();
                    }
                    path.truncate(prefix_lens.last().copied().unwrap_or(0));
                }
                name => {
                    path.push(name.into());
                    alias = Some(name.into());
                }
            }
        }
    }
}

/// The non-test modules of one crate.
struct Crate<'a> {
    read: &'a dyn Fn(&Path) -> io::Result<String>,
    modules: BTreeMap<Segments, Module>,
}

impl Crate<'_> {
    /// Parses a module and its descendants. The files of its children are in `dir`.
    fn parse(&mut self, id: &[String], file: &Path, dir: &Path, tokens: &[&str]) -> io::Result<()> {
        let mut module = Module { file: file.into(), ..Module::default() };
        let mut rest = tokens;
        loop {
            let len = match rest {
                [] | ["#", "!", "[", "cfg", "(", "test", ")", ..] => break,
                ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => 7 + item_len(item),
                ["mod", name, next, ..] => {
                    let (child, dir) = ([id, &[(*name).into()]].concat(), dir.join(name));
                    let len = item_len(rest);
                    if *next == "{" {
                        self.parse(&child, file, &dir, &rest[3..len - 1])?;
                    } else {
                        self.parse_file(&child, &dir.with_extension("rs"), &dir).or_else(
                            |error| {
                                self.parse_file(&child, &dir.join("mod.rs"), &dir).or(Err(error))
                            },
                        )?;
                    }
                    len
                }
                // `use<..>` is a bound on `impl Trait`.
                ["use", next, ..] if *next != "<" => {
                    let len = rest.iter().take_while(|token| **token != ";").count();
                    module.add_use_tree(&rest[1..len]);
                    len
                }
                ["fn" | "struct" | "enum" | "trait" | "type" | "const" | "static", name, ..] => {
                    module.items.insert((*name).into());
                    1
                }
                [first, "::", ..] if first.starts_with(is_word_char) => {
                    let tail =
                        rest[1..].as_chunks::<2>().0.iter().take_while(|pair| pair[0] == "::");
                    let path = [*first].into_iter().chain(tail.map(|pair| pair[1]));
                    let path: Segments = path.map(String::from).collect();
                    let len = 2 * path.len() - 1;
                    module.paths.insert(path);
                    len.max(2)
                }
                // A type or constant may come from a glob import.
                [name, ..] if name.starts_with(char::is_uppercase) => {
                    module.paths.insert(vec![(*name).into()]);
                    1
                }
                _ => 1,
            };
            rest = &rest[len..];
        }
        self.modules.insert(id.to_vec(), module);
        Ok(())
    }

    fn parse_file(&mut self, id: &[String], file: &Path, dir: &Path) -> io::Result<()> {
        let source = (self.read)(file)
            .map_err(|error| io::Error::other(format!("{}: {error}", file.display())))?;
        self.parse(id, file, dir, &tokenize(&source))
    }

    /// Looks up `name` in `scope`. Returns the module that it is or that defines it, and whether it
    /// is that module.
    fn lookup(&self, scope: &[String], name: &str, depth: usize) -> Option<(Segments, bool)> {
        let module = self.modules.get(scope).filter(|_| depth < MAX_IMPORT_DEPTH)?;
        let child = [scope, &[name.into()]].concat();
        match name {
            "crate" => Some((Segments::new(), true)),
            "self" => Some((scope.to_vec(), true)),
            "super" => Some((scope.split_last()?.1.to_vec(), true)),
            _ if self.modules.contains_key(&child) => Some((child, true)),
            _ if module.imports.contains_key(name) => {
                self.resolve(scope, &module.imports[name], depth + 1)
            }
            _ if module.items.contains(name) => Some((scope.to_vec(), false)),
            _ => module.globs.iter().filter(|glob| glob[0] != name).find_map(|glob| {
                let (source, _) = self.resolve(scope, glob, depth + 1).filter(|found| found.1)?;
                self.lookup(&source, name, depth + 1)
            }),
        }
    }

    /// Like `lookup`, for a whole path. Returns `None` for a path into another crate.
    fn resolve(&self, scope: &[String], path: &[String], depth: usize) -> Option<(Segments, bool)> {
        let mut found = self.lookup(scope, path.first()?, depth)?;
        for name in &path[1..] {
            if found.1 {
                // The lookup fails for items that a macro defines.
                found = self.lookup(&found.0, name, depth).unwrap_or((found.0, false));
            }
        }
        Some(found)
    }

    fn sibling_graph(&self) -> Graph {
        let mut graph = Graph::new();
        for (id, module) in &self.modules {
            for path in module.paths.iter().rev() {
                let Some((target, _)) = self.resolve(id, path, 0) else { continue };
                let Some(fork) = id.iter().zip(&target).position(|(a, b)| a != b) else { continue };
                let edges = graph.entry(id[..=fork].to_vec()).or_default();
                edges.entry(target[..=fork].to_vec()).or_insert_with(|| {
                    let (from, to) = (module.file.display(), self.modules[&target].file.display());
                    format!("{from} uses `{}` from {to}", path.join("::"))
                });
            }
        }
        graph
    }
}

/// Returns the evidence for each edge of the shortest path from `from` to `to`.
fn shortest_path<'a>(graph: &'a Graph, from: &'a Segments, to: &Segments) -> Option<Vec<&'a str>> {
    let mut seen = BTreeSet::from([from]);
    let mut queue = VecDeque::from([(from, Vec::new())]);
    while let Some((module, path)) = queue.pop_front() {
        if module == to {
            return Some(path);
        }
        for (next, evidence) in graph.get(module).into_iter().flatten() {
            if seen.insert(next) {
                queue.push_back((next, [&path[..], &[evidence.as_str()]].concat()));
            }
        }
    }
    None
}

/// Describes the shortest cycle through each dependency of the crate whose root file is `root`.
fn find_cycles(root: &Path, read: &dyn Fn(&Path) -> io::Result<String>) -> io::Result<Vec<String>> {
    let mut parsed = Crate { read, modules: BTreeMap::new() };
    parsed.parse_file(&[], root, &root.with_file_name(""))?;
    let graph = parsed.sibling_graph();
    let mut cycles = BTreeSet::new();
    for (from, edges) in &graph {
        for (to, evidence) in edges {
            let Some(mut cycle) = shortest_path(&graph, to, from) else { continue };
            cycle.push(evidence);
            let first = (0..cycle.len()).min_by_key(|&at| cycle[at]).unwrap_or(0);
            cycle.rotate_left(first);
            cycles.insert((cycle.len(), cycle.join("\n  ")));
        }
    }
    Ok(cycles.into_iter().map(|(len, cycle)| format!("cycle of {len}:\n  {cycle}")).collect())
}

/// Returns the root files of all crates in and below `dir`, except the test harness, relative to `workspace`.
fn crate_roots(workspace: &Path, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut roots = Vec::from(["src/lib.rs", "src/main.rs"].map(|root| dir.join(root)));
    roots.retain(|root| workspace.join(root).exists());
    for entry in std::fs::read_dir(workspace.join(dir))? {
        let (entry, is_crate) = (entry?, workspace.join(dir).join("src").exists());
        let name = entry.file_name();
        let is_skipped =
            name == "tests" || name == "target" || name.as_encoded_bytes().starts_with(b".");
        if !is_crate && !is_skipped && entry.file_type()?.is_dir() {
            roots.extend(crate_roots(workspace, &dir.join(name))?);
        }
    }
    roots.sort();
    Ok(roots)
}

#[test]
fn sibling_modules_have_no_import_cycles() -> io::Result<()> {
    // Cargo and nextest set the variable. Without them, run the test in the workspace root.
    let tests = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| "tests".into());
    let workspace = Path::new(&tests).join("..");
    let roots = crate_roots(&workspace, Path::new(""))?;
    assert!(roots.len() > 40, "too few crates: {roots:?}");
    let mut cycles = Vec::new();
    for root in roots {
        cycles.extend(find_cycles(&root, &|file| std::fs::read_to_string(workspace.join(file)))?);
    }
    assert!(cycles.is_empty(), "modules import each other:\n{}", cycles.join("\n"));
    Ok(())
}

/// Returns the cycles of a crate that consists of `files`. Its root is `lib.rs`.
fn cycles_in(files: &[(&str, &str)]) -> io::Result<Vec<String>> {
    find_cycles(Path::new("lib.rs"), &|path| {
        let file = files.iter().find(|(name, _)| Path::new(name) == path);
        file.map(|(_, source)| (*source).into()).ok_or_else(|| io::ErrorKind::NotFound.into())
    })
}

/// Returns whether `source`, as module `a`, closes a cycle with a module `b` that uses `a`.
fn closes_cycle(source: &str) -> io::Result<bool> {
    let root = "mod a; mod b; pub use b::{B as Renamed, inner::*}; use b::B; struct Root;";
    let b = "use crate::a::A; pub struct B; pub mod inner { pub fn globbed() {} }";
    Ok(!cycles_in(&[("lib.rs", root), ("a.rs", source), ("b.rs", b)])?.is_empty())
}

#[test]
fn every_form_of_path_is_a_dependency() -> io::Result<()> {
    for source in [
        "use crate::b::B;",
        "use super::b;",
        "use crate::b::*;",
        "use crate::{Root, b::{self as other}};",
        "use {std::{fmt, io}, crate::{b::{inner::{globbed}}, Root}};",
        "use crate::Renamed;",
        "use super::B;",
        "use super::*; fn f(_: B) {}",
        "use crate as root; fn f(_: root::B) {}",
        "fn f() { crate::globbed() }",
        "fn f() { self::super::b::generic::<u8>() }",
        "fn f() { parse::<crate::B>() }",
        "fn f<'a>(_: &'a str) { g('\"', '\\'', \"\\\"\", r#\"\"\"#, crate::b::B) }",
        "macro_rules! m { () => { $crate::b::B } }",
        "mod nested { use super::super::b::B; }",
        "#[cfg(test)] mod tests { fn f() {} } use crate::B;",
        "struct S { #[cfg(test)] x: u8, y: crate::B }",
        "#[cfg(not(test))] use crate::B;",
    ] {
        assert!(closes_cycle(source)?, "{source}");
    }
    Ok(())
}

#[test]
fn tests_comments_and_parent_items_are_not_dependencies() -> io::Result<()> {
    for source in [
        "use crate::Root;",
        "use anyhow::anyhow; use other::b::B;",
        "/// [`crate::b::B`]\n/* crate::B */ const S: [&str; 2] = [\"crate::B\", r\"crate::B\"];",
        "#[cfg(test)] use crate::{Root, b::B};",
        "#[cfg(test)] mod tests { use crate::B; }",
        "#[cfg(test)] #[path = \"a_tests.rs\"] mod tests;",
        "#[cfg(test)] fn f<T, U>() -> crate::B { crate::B }",
        "#![cfg(test)] use crate::B;",
    ] {
        assert!(!closes_cycle(source)?, "{source}");
    }
    Ok(())
}

#[test]
fn cycles_within_and_between_folders_are_reported_with_their_files() -> io::Result<()> {
    let cycles = cycles_in(&[
        ("lib.rs", "mod a; mod b; mod c;"),
        ("a/mod.rs", "mod x; mod y; pub use self::y::Y;"),
        ("a/x.rs", "use super::Y; use crate::b::B;"),
        ("a/y.rs", "use crate::a::x::X;"),
        ("b.rs", "mod z;"),
        ("b/z.rs", "use crate::c::C;"),
        ("c.rs", "use crate::a::Y;"),
    ])?;
    let within = "cycle of 2:
  a/x.rs uses `super::Y` from a/y.rs
  a/y.rs uses `crate::a::x::X` from a/x.rs";
    let between = "cycle of 3:
  a/x.rs uses `crate::b::B` from b.rs
  b/z.rs uses `crate::c::C` from c.rs
  c.rs uses `crate::a::Y` from a/y.rs";
    assert_eq!(cycles, [within, between]);
    assert!(cycles_in(&[("lib.rs", "mod missing;")]).is_err());
    Ok(())
}
