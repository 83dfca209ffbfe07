//! Tests help, version, completions, and printing and checking the configuration.

use server::config::{Config, Role};

use crate::process::{ferrite, run, stderr};

fn stdout(output: &std::process::Output) -> &str {
    assert_eq!(output.status.code(), Some(0), "{}", stderr(output));
    std::str::from_utf8(&output.stdout).expect("standard output is text")
}

#[test]
fn version_names_the_commit() {
    let output = run(&["--version"]);
    assert_eq!(stdout(&output), format!("ferrite {} ({})\n", server::VERSION, server::COMMIT));
}

#[test]
fn help_includes_examples() {
    let output = run(&["server", "--help"]);
    let help = stdout(&output);
    for wanted in [
        "Examples:",
        "--join 127.0.0.1:2379",
        "[default: 127.0.0.1:20160]",
        "--allow-insecure",
    ] {
        assert!(help.contains(wanted), "no {wanted:?} in the help:\n{help}");
    }
    assert_eq!(run(&[]).status.code(), Some(2), "no command is an error that shows the help");
    assert_eq!(run(&["server", "--no-such-flag"]).status.code(), Some(2));
}

#[test]
fn the_hint_for_tikvs_pd_flag_is_join() {
    for flag in ["--pd", "--pd=127.0.0.1:1", "--pd-endpoints"] {
        let output = run(&["server", flag]);
        let error = stderr(&output);
        assert!(error.contains("'--join'") && !error.contains("--pd-addr"), "{error}");
    }
}

#[test]
fn completions_include_the_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completions", shell]);
        for word in ["check-config", "safe-to-stop", "remove-region", "placement"] {
            assert!(stdout(&output).contains(word), "{shell}: {word}");
        }
        assert!(!stdout(&output).contains("supervise"), "{shell} completes a hidden command");
    }
}

#[test]
fn ctl_help_groups_the_commands() {
    for line in [["ctl", "--help"], ["ctl", "help"], ["help", "ctl"]] {
        let output = run(&line);
        let help = stdout(&output);
        assert!(help.contains("\nBackup commands:\n  backup "), "{help}");
        assert!(!help.contains('\x1b'), "a pipe gets no styles: {help}");
    }
    let output = run(&["ctl", "help", "scan"]);
    assert!(stdout(&output).contains("Usage: ferrite ctl scan"));
    assert!(stderr(&run(&["ctl", "stauts"])).contains("'status'"), "a typo gets a hint");
}

#[test]
fn join_makes_a_store_unless_a_role_is_named() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let with_file = ["--config", file.path().to_str().expect("a plain path")];
    let cases: [(&str, &[&str], &[&str], Role); 4] = [
        ("", &[], &[], Role::Store),
        ("", &with_file, &[], Role::Store),
        ("server.role = \"pd\"", &with_file, &[], Role::Pd),
        ("server.role = \"pd\"", &with_file, &["--role", "all"], Role::All),
    ];
    for (text, config, flags, role) in cases {
        std::fs::write(file.path(), text).expect("write the file");
        let args = [&["server", "--print-config", "--join", "127.0.0.1:2379"], config, flags].concat();
        let printed = Config::parse("printed", stdout(&run(&args)), None).expect("what is printed can be read");
        assert_eq!(printed.server.role, role, "{text} {args:?}");
    }
}

#[test]
fn print_config_merges_flags_and_file() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "[raft]\ntick = \"50ms\"\n[log]\nlevel = \"warn\"\n").expect("write the file");
    let args = [
        "server",
        "--print-config",
        "--config",
        file.path().to_str().expect("a plain path"),
        "--log-level",
        "debug",
    ];
    let printed = Config::parse("printed", stdout(&run(&args)), None).expect("what is printed can be read");
    let mut wanted = Config::default();
    wanted.raft.tick = base::TimeSpan::millis(50);
    wanted.log.level = "debug".into();
    assert_eq!(printed, wanted);
    let by_variable = ferrite(&args[..2])
        .env("FERRITE_CONFIG", file.path())
        .output()
        .expect("the binary runs");
    assert!(
        stdout(&by_variable).contains("tick = \"50ms\""),
        "the variable names the file too"
    );
}

#[test]
fn check_config_warns_of_sizes_beyond_the_memory_limit() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a plain path");
    for (size, role, warns) in [
        ("engine.cache-size = '2GiB'", "all", true),
        ("read-pool.memory = '2GiB'", "all", true),
        ("engine.cache-size = '256MiB'", "all", false),
        ("engine.cache-size = '2GiB'", "pd", false),
    ] {
        std::fs::write(&file, format!("server.memory-limit = '1GiB'\n{size}\n")).expect("write the file");
        let output = run(&["server", "--check-config", "--config", path, "--role", role]);
        let reported = stderr(&output);
        assert_eq!(output.status.code(), Some(0), "{reported}");
        assert_eq!(
            reported.contains("the memory limit (1GiB)"),
            warns,
            "{size}, {role}: {reported}"
        );
    }
}

#[test]
fn check_config_reports_validity_by_exit_code() {
    assert_eq!(run(&["server", "--check-config"]).status.code(), Some(0));
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().to_str().expect("a plain path");
    std::fs::write(&file, "pd.join = [\"127.0.0.1:2379\"]\n").expect("write the file");
    for (flags, code) in [(&[][..], 1), (&["--role", "store"], 0), (&["--join", "127.0.0.1:3379"], 0)] {
        let args = [&["server", "--check-config", "--config", path], flags].concat();
        assert_eq!(run(&args).status.code(), Some(code), "{flags:?}");
    }
    std::fs::write(&file, "[raft]\nelection-ticks = 1\nraft-threads = 65\n").expect("write the file");
    let output = run(&["server", "--check-config", "--config", path]);
    assert_eq!(output.status.code(), Some(1));
    let reported = stderr(&output);
    assert!(
        reported.contains("raft.election-ticks = 1: expected more than raft.heartbeat-ticks (2)\n"),
        "{reported}"
    );
    assert!(
        reported.contains("raft.raft-threads = 65: expected 0 to 64\n"),
        "every fault at once: {reported}"
    );
}
