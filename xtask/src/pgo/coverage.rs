//! Checks that a profile has counts for all code that requests pass through.
//!
//! `ferrite-bench train` checks that it sends each kind of request. This checks the result, so it also notices a server that
//! wrote no profile, and a request that now takes another path.

use anyhow::{Result, ensure};

/// One function of a path must have a counter at least this high, which starting a server does not explain.
const COUNT_MIN: u64 = 100;

/// Crates and modules, as they appear in symbols. Each of our crates is here or among the tests' exceptions.
const PATHS: &[&str] = &[
    "backup::data_file",
    "base::codec",
    "client::txn",
    "copr::analyze",
    "copr::dag",
    "copr_expr",
    "crypto::cipher",
    "engine::lsm::memtable",
    "engine::lsm::sst",
    "entry::batch",
    "entry::unary",
    "feed::hub",
    "http_api",
    "kv_server::service::guard",
    "kv_server::transport",
    "limits",
    "net::tenants",
    "pd",
    "pd_server",
    "proto::batch",
    "raftstore::apply",
    "raftstore::peer",
    "storage::raw",
    "storage::read_pool",
    "storage::txn",
    "tls",
    "txn::action::apply",
    "txn::mvcc",
    "txn::scheduler",
    // Dependencies.
    "h2::proto",
    "hyper::proto::h1",
    "raft_engine",
    "ring::aead",
    "rustls::conn",
];

/// `listing` is the output of `llvm-profdata show --topn`.
pub fn check(listing: &str) -> Result<()> {
    let untrained = untrained(listing, PATHS);
    ensure!(
        untrained.is_empty(),
        "the training hardly ran {}; add requests to benches/src/train, or correct the list in {}",
        untrained.join(", "),
        file!()
    );
    Ok(())
}

fn untrained<'a>(listing: &str, paths: &[&'a str]) -> Vec<&'a str> {
    let functions = listing.lines().filter_map(|line| line.rsplit_once(", max count = "));
    let trained = functions.filter(|(_, count)| count.parse().is_ok_and(|count: u64| count >= COUNT_MIN));
    let symbols: Vec<&str> = trained.map(|(symbol, _)| symbol).collect();
    let is_trained = |path: &str| {
        let mangled: String = path.split("::").map(|name| format!("{}{name}", name.len())).collect();
        // A function and a trait's method in the legacy mangling, and either in v0.
        let forms = [
            format!("_ZN{mangled}"),
            format!("_$LT${}..", path.replace("::", "..")),
            format!("_{mangled}"),
        ];
        symbols.iter().any(|symbol| forms.iter().any(|form| symbol.contains(form)))
    };
    paths.iter().copied().filter(|path| !is_trained(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    /// Test support, and crates that do no work of their own for a client's request.
    const EXCEPTIONS: &str = "config-file ctl dashboard ferrite history http-guard issuer platform recovery recovery-sim rocksdb-table \
         sim sync test-cluster test-pd testkit";

    #[test]
    fn a_path_needs_a_frequent_function_of_its_own() {
        let listing = "Top 9 functions with the largest internal block counts:
  copr.e65a-cgu.0;_ZN4copr3dag4step17h09E, max count = 1998
  _ZN60_$LT$tls..socket..Socket$u20$as$u20$tokio..AsyncRead$GT$9poll_read17h01E, max count = 500
  _RNvNtCs1a_3txn4mvcc3get, max count = 500
  _ZN7storage4feed3hub4poll17h02E, max count = 500
  _ZN4feed3hub3new17h28E, max count = 3";
        let paths = ["copr::dag", "copr::analyze", "tls", "txn::mvcc", "feed::hub"];
        assert_eq!(untrained(listing, &paths), ["copr::analyze", "feed::hub"]);
        assert!(check(listing).is_err());
    }

    #[test]
    fn every_crate_has_existing_paths_or_is_an_exception() {
        for entry in std::fs::read_dir(workspace::root().join("crates"))
            .unwrap()
            .map(Result::unwrap)
        {
            let name = entry.file_name().into_string().unwrap();
            let split = PATHS.iter().map(|path| path.split_once("::").unwrap_or((path, "lib")));
            let modules: Vec<_> = split.filter(|(owner, _)| *owner == name.replace('-', "_")).collect();
            let is_exception = EXCEPTIONS.split(' ').any(|exception| exception == name);
            assert_eq!(modules.is_empty(), is_exception, "list {name} in either PATHS or EXCEPTIONS");
            for (_, module) in modules {
                let path = entry.path().join("src").join(module.replace("::", "/"));
                assert!(
                    path.is_dir() || path.with_extension("rs").is_file(),
                    "{name} has no module {module}"
                );
            }
        }
    }
}
