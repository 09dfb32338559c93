//! The patches in `tests/mutants` must still apply to the source that they mutate.

use std::fs;
use std::path::Path;

/// Returns the text that a hunk expects to find: its context and removed lines.
fn preimage(hunk: &str) -> String {
    let lines = hunk.lines().filter(|line| !line.starts_with('+'));
    lines.map(|line| format!("{}\n", line.get(1..).unwrap_or_default())).collect()
}

#[test]
fn every_mutant_still_applies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut count = 0;
    for entry in fs::read_dir(root.join("tests/mutants")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|e| e != "patch") {
            continue;
        }
        count += 1;
        let patch = fs::read_to_string(&path).unwrap();
        let mut hunks = 0;
        for part in patch.split("--- a/").skip(1) {
            let file = part.lines().next().unwrap();
            let source = fs::read_to_string(root.join(file)).unwrap();
            // Each hunk is a header such as `@@ -1,2 +1,3 @@`, followed by its lines.
            for hunk in part.split("\n@@ ").skip(1) {
                let (_, hunk) = hunk.split_once('\n').unwrap();
                assert!(
                    source.contains(&preimage(hunk)),
                    "{} no longer applies to {file}: regenerate the patch",
                    path.display()
                );
                hunks += 1;
            }
        }
        assert!(hunks > 0, "{} changes nothing", path.display());
    }
    assert!(count >= 10, "only {count} mutants");
}
