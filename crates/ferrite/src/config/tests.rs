use super::*;

fn errors(change: impl FnOnce(&mut Config)) -> Vec<String> {
    let mut config = Config::default();
    change(&mut config);
    config.validate()
}

#[test]
fn the_default_is_valid_and_round_trips() {
    assert_eq!(errors(|_| {}), [""; 0]);
    let config = Config::default();
    assert_eq!(
        Config::parse("printed", &config.to_toml(), None).expect("the printed configuration parses"),
        config
    );
}

#[test]
fn all_invalid_values_are_reported_together() {
    let reported = errors(|c| {
        c.raft.election_ticks = 2;
        c.raft.lease = TimeSpan::secs(3);
        c.raft.raft_threads = 65;
        c.pd.replicas = 2;
        c.pd.split_keys = vec!["".into(), "m".into()];
        c.log.level = "inof".into();
        c.server.advertise_addr = "nowhere".into();
    });
    assert_eq!(
        reported,
        [
            "server.advertise-addr = \"nowhere\": expected host:port, such as \"10.0.0.1:2379\"",
            "pd.split-keys = [\"\", \"m\"]: expected non-empty keys",
            "pd.replicas = 2: expected 1, 3, 5 or 7",
            "log.level = \"inof\": expected a level such as \"info\", or a filter (`inof` is not a log level)",
            "raft.election-ticks = 2: expected more than raft.heartbeat-ticks (2)",
            "raft.lease = 3s: expected at most (raft.election-ticks - 2) * raft.tick (0ms)",
            "raft.raft-threads = 65: expected 0 to 64",
        ]
    );
}

#[test]
fn an_entry_port_needs_no_advertised_address_but_the_same_protection() {
    let reported = errors(|c| c.server.entry_addr = "0.0.0.0:2370".into());
    assert!(matches!(&reported[..], [fault] if fault.starts_with("server.entry-addr") && fault.contains("loopback")));
    assert_eq!(errors(|c| c.server.entry_addr = "127.0.0.1:2370".into()), [""; 0]);
}

#[test]
fn non_loopback_addresses_require_allow_insecure() {
    let open = |c: &mut Config| {
        c.server.addr = "0.0.0.0:20160".into();
        c.pd.addr = "[::]:2379".into();
        c.server.status_addr = "192.168.1.1:20180".into();
        c.server.advertise_addr = "db-1:20160".into();
        c.pd.advertise_addr = "db-1:2379".into();
    };
    let reported = errors(open);
    assert_eq!(reported.len(), 3, "{reported:?}");
    assert!(
        reported
            .iter()
            .all(|fault| fault.contains("loopback") && fault.contains("--allow-insecure")),
        "{reported:?}"
    );
    let allowed = errors(|c| {
        open(c);
        c.server.allow_insecure = true;
    });
    assert_eq!(allowed, [""; 0]);
    let local = errors(|c| {
        c.server.addr = "localhost:20160".into();
        c.pd.addr = "[::1]:2379".into();
        c.server.status_addr = String::new();
    });
    assert_eq!(local, [""; 0]);
}

#[test]
fn wildcard_listen_address_requires_an_advertised_address() {
    let reported = errors(|c| {
        c.server.addr = "0.0.0.0:20160".into();
        c.pd.addr = "[::]:2379".into();
        c.server.allow_insecure = true;
    });
    let expected =
        |key, addr| format!("{key}.advertise-addr = \"\": expected host:port, because other machines cannot connect to {addr}");
    assert_eq!(reported, [expected("server", "0.0.0.0:20160"), expected("pd", "[::]:2379")]);
}

#[test]
fn warns_if_merged_regions_would_split_again() {
    let warnings = |size, merge_after| {
        let mut config = Config::default();
        config.raft.region_max_size = ByteSize::mib(size);
        config.pd.merge_after = TimeSpan::secs(merge_after);
        config.warnings().len()
    };
    assert_eq!(
        [(144, 3600), (16, 3600), (16, 0)].map(|(size, after)| warnings(size, after)),
        [0, 1, 0]
    );
}

#[test]
fn existing_member_may_use_an_address_outside_initial_cluster() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let moved = || {
        errors(|c| {
            c.server.data_dir = dir.path().to_owned();
            c.pd.initial_cluster = vec!["a=127.0.0.1:2379".into(), "b=127.0.0.1:3379".into()];
            c.pd.addr = "127.0.0.1:4379".into();
        })
    };
    assert_eq!(moved().len(), 1);
    std::fs::create_dir(dir.path().join("pd")).expect("a directory");
    std::fs::write(dir.path().join("pd/log"), "").expect("a file");
    assert_eq!(moved(), [""; 0]);
}

#[test]
fn initial_cluster_and_join_are_validated() {
    assert_eq!(errors(|c| c.server.role = Role::Store).len(), 1);
    assert_eq!(errors(|c| c.pd.join = vec!["127.0.0.1:2379".into()]), [""; 0]);
    let together = |cluster: &[&str]| {
        let cluster: Vec<String> = cluster.iter().map(|one| one.to_string()).collect();
        errors(move |c| c.pd.initial_cluster = cluster)
    };
    assert_eq!(
        together(&["a=127.0.0.1:2379", "b=http://127.0.0.1:3379", "c=h:4379"]),
        [""; 0]
    );
    for bad in [
        &["a=127.0.0.1:2379", "b"][..],
        &["a=127.0.0.1:2379", "a=127.0.0.1:3379"],
        &["a=127.0.0.1:2379", "b=127.0.0.1:2379"],
        &["a=127.0.0.1:3379", "b=127.0.0.1:4379"],
        &["a=127.0.0.1:2379", "b=nowhere"],
    ] {
        assert_eq!(together(bad).len(), 1, "{bad:?}");
    }
    let names = |name: &str| {
        let mut pd = Config::default().pd;
        pd.name = name.into();
        pd.initial_cluster = vec!["a=127.0.0.1:2379".into(), "b=127.0.0.1:3379".into()];
        pd.member_name("127.0.0.1:3379")
    };
    assert_eq!((names(""), names("z")), ("b".to_owned(), "z".to_owned()));
    let good = errors(|c| {
        c.server.role = Role::Store;
        c.pd.join = vec!["http://127.0.0.1:2379/".into()];
    });
    assert_eq!(good, [""; 0]);
}
