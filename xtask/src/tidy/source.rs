//! Rules over Rust source.

use super::{Fault, File, Rule};

/// A longer file usually has more than one job.
const LINES_MAX: usize = 800;
/// Test files may be longer, because their cases are independent.
const TEST_LINES_MAX: usize = 1000;

/// Markers of unfinished work. They are split, so that this file passes its own rule.
const OPEN_ENDS: [&str; 6] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X:"),
    concat!("HA", "CK"),
    concat!("to", "do!("),
    concat!("unimple", "mented!("),
];

/// The directories of state machines and the simulator. Every file there must be pure, unless [`SHELLS`] lists it.
const MACHINES: &[&str] = &[
    "crates/raftstore/src/",
    "crates/txn/src/",
    "crates/feed/src/",
    "crates/pd/src/",
    "crates/sim/src/",
    "crates/engine/src/memory",
    "crates/client/src/cache",
    "crates/client/src/relay.rs",
    "crates/client/src/retry",
    "crates/client/src/watch/order",
    "crates/history/src/check",
];

/// The files that give the machines threads and I/O, and the one hash map, which does not allow iteration.
const SHELLS: &[&str] = &[
    "crates/raftstore/src/shell",
    "crates/raftstore/src/log/engine",
    "crates/raftstore/src/log/files.rs",
    "crates/raftstore/src/log/synced_marker.rs",
    "crates/raftstore/src/log_file",
    "crates/raftstore/src/migrate/raft_log.rs",
    "crates/raftstore/src/snapshot/file.rs",
    "crates/txn/src/scheduler/map.rs",
    "crates/pd/src/shell",
    "crates/pd/src/raft/log/file",
    "crates/pd/src/raft/log/frame.rs",
    "crates/sim/src/campaign.rs",
    "crates/sim/src/main.rs",
    "crates/sim/src/store/data.rs",
];

/// Names whose use would make a run depend on more than its seed.
const IMPURE: [&str; 20] = [
    "std::fs",
    "fs::",
    "tempfile",
    "std::net",
    "std::env",
    "std::process",
    "thread::",
    "tokio",
    "crossbeam",
    "Time::now",
    "Instant",
    "thread_time",
    "start_timer",
    "make_rng",
    "SysRng",
    "rand::rng(",
    "rand::random",
    "RandomState",
    "HashMap",
    "HashSet",
];

/// Names that only Linux has, or that mean something else on macOS.
const LINUX_NAMES: &[&str] = &[
    "\"/proc",
    "\"/sys/",
    "target_os",
    "libc::SYS_",
    "prctl",
    "epoll::",
    "fadvise",
    "FallocateFlags",
    "preadv2",
    "memfd",
    "nice(",
    "io_uring::",
    "jemalloc",
];

/// Where the server's crates may use [`LINUX_NAMES`].
const PLATFORM_CODE: &[&str] = &[
    "crates/platform/",
    // These are published with the client, so they cannot depend on `platform`.
    "crates/base/",
    "crates/tls/src/socket.rs",
    // These choose the libraries of the Linux path.
    "crates/storage/src/disk_reads",
    "crates/ferrite/src/main.rs",
    "crates/ferrite/src/status/profile",
    // Test support.
    "crates/testkit/",
    "crates/test-cluster/",
];

pub fn rules() -> Vec<Rule> {
    vec![
        Rule {
            name: "pure",
            reason: "the simulator replays state machines from a seed, so they must not use threads, I/O, clocks, unseeded randomness \
                     or hash map order; take time and randomness as arguments",
            find: pure,
        },
        Rule {
            name: "linux-only",
            reason: "the server also builds for macOS, so a call that only Linux has belongs in crates/platform, with an alternative",
            find: linux_only,
        },
        Rule {
            name: "file-size",
            reason: "a file of over 800 lines usually has more than one job; split it",
            find: file_size,
        },
        Rule {
            name: "module-doc",
            reason: "a module starts with a `//!` comment that states its purpose",
            find: module_doc,
        },
        Rule {
            name: "open-end",
            reason: "markers of unfinished work get forgotten; finish the work or document the limitation",
            find: open_end,
        },
        Rule {
            name: "unwrap",
            reason: "`unwrap()` on external input is a remote crash; return an error or write `expect(\"why it holds\")`",
            find: unwrap,
        },
        Rule {
            name: "allow-reason",
            reason: "a suppressed lint or an ignored test needs a comment that explains why",
            find: allow_reason,
        },
        Rule {
            name: "safety",
            reason: "an `unsafe` block needs a `SAFETY:` comment that explains why it is sound",
            find: safety,
        },
        Rule {
            name: "bounded-queue",
            reason: "an unbounded queue can exhaust memory; bound it, or say in a comment what it is bounded by",
            find: bounded_queue,
        },
        Rule {
            name: "print",
            reason: "libraries log through tracing; only binaries write to stdout",
            find: print,
        },
        Rule {
            name: "glossary",
            reason: "a key range is called a region; see docs/reference/glossary.md",
            find: glossary,
        },
    ]
}

fn pure(file: &File) -> Vec<Fault> {
    if !ships(file) || !is_in(file, MACHINES) || is_in(file, SHELLS) {
        return vec![];
    }
    uses(file, &IMPURE)
}

fn linux_only(file: &File) -> Vec<Fault> {
    if !ships(file) || !file.path.starts_with("crates/") || is_in(file, PLATFORM_CODE) {
        return vec![];
    }
    let is_for_tests = |fault: &Fault| {
        file.lines()
            .any(|(line, text)| line == fault.line && text.contains("cfg(all(test"))
    };
    uses(file, LINUX_NAMES)
        .into_iter()
        .filter(|fault| !is_for_tests(fault))
        .collect()
}

fn file_size(file: &File) -> Vec<Fault> {
    let lines = file.text.lines().count();
    let max = if file.path.ends_with("tests.rs") {
        TEST_LINES_MAX
    } else {
        LINES_MAX
    };
    if file.is_rust() && lines > max {
        vec![Fault {
            line: lines,
            what: format!("{lines} lines, the limit is {max}"),
        }]
    } else {
        vec![]
    }
}

fn module_doc(file: &File) -> Vec<Fault> {
    let is_module =
        file.is_rust() && file.path.contains("src/") && !file.path.ends_with("tests.rs") && !file.path.contains("/tests/");
    if is_module && !file.text.starts_with("//!") {
        vec![Fault {
            line: 1,
            what: "does not open with `//!`".into(),
        }]
    } else {
        vec![]
    }
}

fn open_end(file: &File) -> Vec<Fault> {
    if !file.is_rust() {
        return vec![];
    }
    faults(file, |line| {
        OPEN_ENDS
            .iter()
            .find(|mark| line.contains(**mark))
            .map(|mark| format!("`{mark}`"))
    })
}

/// Checks production code only. A poisoned lock means a panic elsewhere, which already stops the process.
fn unwrap(file: &File) -> Vec<Fault> {
    let poison = [
        ".lock().unwrap()",
        ".read().unwrap()",
        ".write().unwrap()",
        ".join().unwrap()",
    ];
    if !ships(file) {
        return vec![];
    }
    shipped_lines(file)
        .filter(|(_, line)| {
            line.contains(".unwrap()") && !poison.iter().any(|allowed| line.contains(allowed)) && !is_comment(line)
        })
        .map(|(line, _)| Fault {
            line,
            what: "`unwrap()`".into(),
        })
        .collect()
}

fn allow_reason(file: &File) -> Vec<Fault> {
    if !file.is_rust() {
        return vec![];
    }
    let lines: Vec<&str> = file.text.lines().collect();
    let mut found = vec![];
    for (index, line) in lines.iter().enumerate() {
        let code = line.trim_start();
        let silences = ["#[allow(", "#![allow(", "#[ignore"]
            .iter()
            .any(|start| code.starts_with(start));
        let explained = line.contains("//") || line.contains("reason =") || line.contains("ignore =");
        let above = index > 0 && is_comment(lines[index - 1]);
        if silences && !explained && !above {
            found.push(Fault {
                line: index + 1,
                what: "no reason given".into(),
            });
        }
    }
    found
}

fn safety(file: &File) -> Vec<Fault> {
    if !file.is_rust() {
        return vec![];
    }
    let block = concat!("unsa", "fe {");
    commented(file, |line| line.contains(block), &["SAFETY:"], "no `SAFETY:` comment above")
}

fn bounded_queue(file: &File) -> Vec<Fault> {
    let makers = [
        concat!("unbounded", "_channel("),
        concat!("unbounded", "()"),
        concat!("mpsc::chan", "nel()"),
    ];
    if !ships(file) {
        return vec![];
    }
    commented(
        file,
        |line| makers.iter().any(|maker| line.contains(maker)),
        &["ounded by", "bounds it", "at most"],
        "no comment says what bounds it",
    )
}

fn print(file: &File) -> Vec<Fault> {
    let libraries = [
        "base",
        "proto",
        "engine",
        "raftstore",
        "pd",
        "client",
        "txn",
        "limits",
        "net",
        "storage",
        "kv-server",
        "pd-server",
    ];
    if !libraries
        .iter()
        .any(|name| file.path.starts_with(&format!("crates/{name}/src/")))
        || file.path.contains("/bin/")
        || !ships(file)
    {
        return vec![];
    }
    shipped_lines(file)
        .filter(|(_, line)| (line.contains("println!(") || line.contains("print!(")) && !is_comment(line))
        .map(|(line, _)| Fault {
            line,
            what: "prints".into(),
        })
        .collect()
}

fn glossary(file: &File) -> Vec<Fault> {
    // Redis Cluster's protocol uses the word.
    if !file.is_rust() || file.path.starts_with("services/cache-proxy/") {
        return vec![];
    }
    let words = [concat!("sha", "rd"), concat!("sha", "rds")];
    faults(file, |line| {
        let mut found = line
            .split(|c: char| !c.is_ascii_alphabetic())
            .filter(|word| words.contains(word));
        found.next().map(|word| format!("`{word}`"))
    })
}

/// Returns whether the file is production code.
pub fn ships(file: &File) -> bool {
    let test = file.path.contains("/tests/") || file.path.ends_with("tests.rs") || file.path.contains("/examples/");
    file.is_rust()
        && (file.path.starts_with("crates/") || file.path.starts_with("services/"))
        && file.path.contains("/src/")
        && !test
}

fn is_in(file: &File, places: &[&str]) -> bool {
    places.iter().any(|place| file.path.starts_with(place))
}

/// Returns a violation for each production line of code that contains one of `names`.
fn uses(file: &File, names: &[&str]) -> Vec<Fault> {
    let fault = |(line, text): (usize, &str)| {
        let what = format!("`{}`", names.iter().find(|name| text.contains(**name))?);
        Some(Fault { line, what })
    };
    shipped_lines(file)
        .filter(|(_, text)| !is_comment(text))
        .filter_map(fault)
        .collect()
}

/// Returns the lines before the unit tests, which are at the end of a file.
pub fn shipped_lines(file: &File) -> impl Iterator<Item = (usize, &str)> {
    file.lines()
        .take_while(|(_, line)| !line.starts_with("mod tests {") && !line.starts_with("pub mod tests {"))
}

pub fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// Returns a violation for each line for which `check` returns a message.
fn faults(file: &File, check: impl Fn(&str) -> Option<String>) -> Vec<Fault> {
    file.lines()
        .filter_map(|(line, text)| check(text).map(|what| Fault { line, what }))
        .collect()
}

/// Returns a violation for each production line that `matches`, unless one of `words` is on it or in the four lines above.
fn commented(file: &File, matches: impl Fn(&str) -> bool, words: &[&str], what: &str) -> Vec<Fault> {
    let lines: Vec<&str> = file.text.lines().collect();
    let mut found = vec![];
    for (line, text) in shipped_lines(file) {
        let above = &lines[line.saturating_sub(5)..line];
        let is_commented = above.iter().any(|near| words.iter().any(|word| near.contains(word)));
        if matches(text) && !is_comment(text) && !is_commented {
            found.push(Fault {
                line,
                what: what.to_owned(),
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::tests::must_find;

    const PATH: &str = "crates/engine/src/x.rs";

    #[test]
    fn unwrap_is_a_fault_in_code_that_ships_only() {
        let text =
            "//! x\nfn f() {\n  a.unwrap();\n  b.lock().unwrap();\n  // a.unwrap()\n}\n#[cfg(test)]\nmod tests { c.unwrap() }\n";
        assert_eq!(must_find(rules(), "unwrap", PATH, text), [3]);
        assert!(must_find(rules(), "unwrap", "crates/engine/tests/x.rs", text).is_empty());
    }

    #[test]
    fn machines_are_pure_and_shells_need_not_be() {
        let text =
            "//! No HashMap.\nuse std::collections::HashMap;\nfn f() {\n  MonoTime::now();\n}\nmod tests { std::fs::read(x) }\n";
        assert_eq!(must_find(rules(), "pure", "crates/pd/src/new.rs", text), [2, 4]);
        assert!(must_find(rules(), "pure", "crates/pd/src/shell.rs", text).is_empty());
    }

    #[test]
    fn only_the_platform_crate_reads_proc() {
        let text =
            "//! No epoll.\nfn f() {\n  read(\"/proc/meminfo\");\n}\n#[cfg(all(test, target_os = \"linux\"))]\nfn g() {}\n";
        assert_eq!(must_find(rules(), "linux-only", PATH, text), [3]);
        assert!(must_find(rules(), "linux-only", "crates/platform/src/linux.rs", text).is_empty());
    }

    #[test]
    fn a_file_says_what_it_is_for() {
        assert_eq!(must_find(rules(), "module-doc", PATH, "use x;\n"), [1]);
        assert!(must_find(rules(), "module-doc", PATH, "//! Holds x.\n").is_empty());
    }

    #[test]
    fn a_silenced_lint_has_its_reason() {
        let text = "#[allow(dead_code)]\nfn f() {}\n#[allow(dead_code)] // used by the other feature\nfn g() {}\n";
        assert_eq!(must_find(rules(), "allow-reason", PATH, text), [1]);
    }

    #[test]
    fn unsafe_blocks_make_their_promise() {
        let block = concat!("unsa", "fe { x() }");
        let text = format!("fn f() {{\n {block}\n}}\n\n\n\n\n// SAFETY: x has no precondition.\n{block}\n");
        assert_eq!(must_find(rules(), "safety", PATH, &text), [2]);
    }

    #[test]
    fn unbounded_queues_say_what_bounds_them() {
        let maker = concat!("unbounded", "_channel();");
        let text = format!("let a = {maker}\n\n\n\n\n// Bounded by the callers, one message each.\nlet b = {maker}\n");
        assert_eq!(must_find(rules(), "bounded-queue", PATH, &text), [1]);
    }

    #[test]
    fn open_ends_and_long_files_are_found() {
        let text = format!("//! x\n// {} later\n", OPEN_ENDS[0]);
        assert_eq!(must_find(rules(), "open-end", PATH, &text), [2]);
        assert_eq!(
            must_find(rules(), "file-size", PATH, &"x\n".repeat(LINES_MAX + 1)),
            [LINES_MAX + 1]
        );
    }

    #[test]
    fn other_words_for_a_region_are_found() {
        let text = format!("let {}_count = 1;\nlet sharded = 2;\n", concat!("sha", "rd"));
        assert_eq!(must_find(rules(), "glossary", PATH, &text), [1]);
    }
}
