//! Runs the check on small crates that exist only as text.

use super::*;

const ROOT: &str = "mod low; mod high; pub use high::{inner::Deep as Renamed, Thing}; use std::fmt::Debug; pub struct Id;";
const LAYERS: [&[&str]; 3] = [&["Id"], &["low"], &["high"]];

fn check(files: &[(&str, &str)], parent: &str, layers: &[&[&str]]) -> Vec<String> {
    let read = |wanted: &str| files.iter().find(|(file, _)| *file == wanted).map(|(_, text)| (*text).into());
    violations(&source::parse_crate(&read), parent, layers)
}

fn check_low(low: &str) -> Vec<String> {
    let files = [("lib.rs", ROOT), ("low.rs", low), ("high/mod.rs", "use crate::{Id, low};")];
    check(&files, "crate", &LAYERS)
}

#[test]
fn every_spelling_of_an_upward_path_is_found() {
    for low in [
        "use crate::high::Thing;",
        "use crate::{Id, low::{a, b}, high::{self, Thing}};",
        "use crate::{\n    Id,\n    high as other,\n};",
        "use super::high::*;",
        "mod inner { fn f() { super::super::high::run::<u8>(); } }",
        "use crate::Thing;",
        "fn f(_: super::Renamed) {}",
        "fn f() { p as crate::Thing; }",
        "macro_rules! m { () => { $crate::high::run() } }",
        "fn f() { select! { a = g(x::y, crate::high::run::<u8>()) => {} } }",
        "m! { use crate::{Id, high::Thing}; }",
        "#[serde(with = \"crate::high\")] struct S;",
        "fn f<'a>(_: &'a str) { g('\"', '\\'', \"//\\\"\", r#\"\"\"#); crate::high::run() }",
        "#[cfg(test)] mod tests { fn f() {} } use crate::high;",
        "struct S { #[cfg(test)] a: u8, b: crate::Thing }",
    ] {
        let expected = ["low.rs uses `high`, which is not in an earlier layer than `low`"];
        assert_eq!(check_low(low), expected, "{low}");
    }
}

#[test]
fn comments_tests_and_other_crates_are_not_edges() {
    for low in [
        "/// See [`crate::high`].\n/* crate::high */ const A: &str = \"see crate::high\";",
        "#[cfg(test)] mod tests; #[cfg(test)] mod more { use crate::high; } #[cfg(test)] use crate::{high, Thing};",
        "use crate::{Debug, Id}; use other::high; pub(crate) fn f(&self) { high::run() }",
        "m! { pub(crate) struct S { high: crate::Id } } impl S { #[cfg(test)] fn f<A, B>(_: crate::Thing) {} }",
        "mod high { use super::*; } mod inner { pub(super) use super::high; }",
    ] {
        assert_eq!(check_low(low), [""; 0], "{low}");
    }
}

#[test]
fn paths_that_could_hide_an_edge_are_rejected() {
    assert_eq!(
        check_low("use super::*;"),
        ["low.rs imports all of `crate`; name what it uses"]
    );
    assert_eq!(
        check_low("use crate::Unknown;"),
        ["low.rs uses `Unknown`, which is in no layer"]
    );
    for root in ["mod a; struct Id(a::A);", "mod a; use a::A; struct Id(A);"] {
        let found = check(&[("lib.rs", root), ("a.rs", "")], "crate", &[&["Id"], &["a"]]);
        assert_eq!(found, ["lib.rs uses its child `a`; move that code to a module"]);
    }
}

#[test]
fn the_list_must_match_the_modules() {
    let found = check(&[("lib.rs", "mod a {} mod b {}")], "crate", &[&["a", "gone"]]);
    let expected = [
        "`gone` is listed, but lib.rs does not define it",
        "the module `b` is in no layer",
    ];
    assert_eq!(found, expected);
}

#[test]
fn modules_of_one_layer_in_a_group_may_not_use_each_other() {
    let files = [
        ("lib.rs", "mod group; mod other {} pub use group::B;"),
        ("group.rs", "mod a; mod b {} pub use self::b::B;"),
        ("group/a.rs", "use crate::{B, other};"),
    ];
    assert_eq!(check(&files, "crate::group", &[&["b"], &["a"]]), [""; 0]);
    let expected = ["group/a.rs uses `b`, which is not in an earlier layer than `a`"];
    assert_eq!(check(&files, "crate::group", &[&["a", "b"]]), expected);
}
