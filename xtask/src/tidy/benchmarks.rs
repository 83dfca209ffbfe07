//! The rule that keeps `bench interfaces` complete.

use super::{Fault, File, Rule};
use crate::workspace;

/// The Rust `Database` and its types, which every language follows.
const CALLS: &str = "crates/client/src/database";
const ROWS: &str = "benches/src/interfaces/rows.rs";

pub fn rules() -> Vec<Rule> {
    vec![Rule {
        name: "measured-call",
        reason: "a call that nobody times can be a hundred times slower than its peers without anyone noticing",
        find: |file| {
            if !file.path.starts_with(CALLS) {
                return Vec::new();
            }
            unmeasured(
                file,
                &std::fs::read_to_string(workspace::root().join(ROWS)).unwrap_or_default(),
            )
        },
    }]
}

fn unmeasured(file: &File, rows: &str) -> Vec<Fault> {
    let fault = |(line, text): (usize, &str)| {
        let signature = text
            .trim_start()
            .strip_prefix("pub ")?
            .trim_start_matches("async ")
            .strip_prefix("fn ")?;
        let name = signature.split(['(', '<']).next()?;
        let what = format!("`{name}` has no row in {ROWS}");
        (!rows.contains(&format!("`{name}`"))).then_some(Fault { line, what })
    };
    file.lines().filter_map(fault).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::tests::must_find;

    #[test]
    fn a_new_call_needs_a_row() {
        let text = "pub async fn get(&self) {}\n    pub async fn get_twice<T>(&self) {}\npub fn other() {}\nfn private() {}\n";
        assert_eq!(must_find(rules(), "measured-call", &format!("{CALLS}.rs"), text), [2, 3]);
        assert!(must_find(rules(), "measured-call", "crates/client/src/raw.rs", text).is_empty());
    }
}
