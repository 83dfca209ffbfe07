//! Rules for the gates of the cluster level, with which each release deletes the gates of the previous one.

use super::{Fault, File, Rule, source};
use crate::workspace;

const LEVELS: &str = "crates/base/src/level.rs";
const TABLE: &str = "crates/base/src/level/gates.rs";
const FLOOR: &str = "const OLDEST: ClusterLevel =";

pub fn rules() -> Vec<Rule> {
    vec![Rule {
        name: "level-gate",
        reason: "a gate at or below `ClusterLevel::OLDEST` is always open, so its other branch is dead code; one table has all \
                 gates, so that raising the floor finds each",
        find: |file| {
            if file.path != TABLE {
                return outside_the_table(file);
            }
            rows(
                file,
                &std::fs::read_to_string(workspace::root().join(LEVELS)).unwrap_or_default(),
            )
        },
    }]
}

/// `levels` is the source that defines the floor.
fn rows(table: &File, levels: &str) -> Vec<Fault> {
    let Some(floor) = level_after(levels, FLOOR) else {
        let what = format!("{LEVELS} lacks `{FLOOR} ClusterLevel(N)`");
        return vec![Fault { line: 1, what }];
    };
    let fault = |(line, fields): (usize, String)| {
        let what = match level_after(&fields, "level:") {
            Some(level) if level > floor => return None,
            Some(level) => {
                format!("level {level} is not above the floor of {floor}; delete the gate and the code for it being closed")
            }
            None => "write the level as `ClusterLevel(N)`, because a constant would rise with the floor".into(),
        };
        Some(Fault { line, what })
    };
    literals(table, "Gate").into_iter().filter_map(fault).collect()
}

fn outside_the_table(file: &File) -> Vec<Fault> {
    let mut found = literals(file, "Gate");
    if file.path.starts_with(LEVELS.trim_end_matches(".rs")) {
        found.extend(literals(file, "Self"));
    }
    // Other crates have their own types of that name.
    found.retain(|(_, fields)| fields.split(|c: char| !c.is_alphanumeric()).any(|word| word == "feature"));
    let fault = |(line, _)| Fault {
        line,
        what: format!("a gate is built outside its table; add a row to {TABLE}"),
    };
    found.into_iter().map(fault).collect()
}

/// Returns the line and the fields of each expression `name { ... }` in production code.
fn literals(file: &File, name: &str) -> Vec<(usize, String)> {
    let opening = format!("{name} {{");
    if !source::ships(file) || !file.text.contains(&opening) {
        return Vec::new();
    }
    let lines = source::shipped_lines(file).map(|(_, line)| if source::is_comment(line) { "" } else { line });
    let code = Vec::from_iter(lines).join("\n");
    let literal = |(at, _): (usize, &str)| {
        let (before, fields) = (&code[..at], code[at + opening.len()..].split('}').next()?);
        let is_type = ["struct ", "impl ", "for ", "-> "].iter().any(|word| before.ends_with(word));
        (!is_type && !before.ends_with(char::is_alphanumeric)).then(|| (before.matches('\n').count() + 1, fields.to_owned()))
    };
    code.match_indices(&opening).filter_map(literal).collect()
}

/// Returns N if `ClusterLevel(N)` follows `start` in `text`.
fn level_after(text: &str, start: &str) -> Option<u32> {
    let number = text.split_once(start)?.1.trim_start().strip_prefix("ClusterLevel(")?;
    number.split_once(')')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::tests::must_find;

    const ROWS: &str = "//! pub const EXAMPLE: Gate = Gate { level: ClusterLevel(1), feature: \"an example\" };
pub const OLD: Gate = Gate { level: ClusterLevel(6), feature: \"a\" };
pub const NEW: Gate = Gate {
    feature: \"b\",
    level: ClusterLevel(7),
};
pub const MOVING: Gate = Gate { level: ClusterLevel::NEWEST, feature: \"c\" };
";

    fn bad_rows(levels: &str) -> Vec<usize> {
        let (path, text) = (TABLE.into(), ROWS.into());
        rows(&File { path, text }, levels).iter().map(|fault| fault.line).collect()
    }

    #[test]
    fn raising_the_floor_rejects_the_rows_of_the_previous_release() {
        let with_floor = |floor| bad_rows(&format!("    pub {FLOOR} ClusterLevel({floor});"));
        assert_eq!(with_floor(5), [7]);
        assert_eq!(with_floor(6), [2, 7]);
        assert_eq!(with_floor(7), [2, 3, 7]);
        assert_eq!(bad_rows("pub const RENAMED: ClusterLevel = ClusterLevel(6);"), [1]);
    }

    #[test]
    fn the_table_exists_and_is_compared_with_the_real_floor() {
        assert!(workspace::root().join(TABLE).is_file());
        let row = |level| format!("\nconst A: Gate = Gate {{ level: ClusterLevel({level}), feature: \"a\" }};");
        assert_eq!(must_find(rules(), "level-gate", TABLE, &(row(6) + &row(1000))), [2]);
    }

    #[test]
    fn only_the_table_and_tests_build_gates() {
        let text = "struct Gate { level: ClusterLevel, feature: &'static str }
impl Gate {
    fn new(level: ClusterLevel, feature: &'static str) -> Gate {
        Self { level, feature }
    }
}
fn f() { has(Gate { level, feature }); open(Gate { permits }); }
mod tests {
    const A: Gate = Gate { level, feature };
}
";
        let find = |path| must_find(rules(), "level-gate", path, text);
        assert_eq!(find(LEVELS), [7, 4]);
        assert_eq!(find("crates/pd/src/a.rs"), [7]);
        assert_eq!(find("crates/pd/src/tests.rs"), [0; 0]);
    }
}
