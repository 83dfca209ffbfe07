//! The summary that ends a server's start on a terminal.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::config::ApiVersion;

/// What a user needs to try a server that has started.
pub struct Summary {
    /// The address of this process's PD member, or else those that it has joined.
    pub pd: String,
    pub store: Option<String>,
    pub entry: Option<SocketAddr>,
    pub status: Option<SocketAddr>,
    pub data_dir: PathBuf,
    pub api: ApiVersion,
    pub has_tls: bool,
    /// How the user runs this program.
    pub program: String,
}

impl Summary {
    pub fn render(&self) -> String {
        let (scheme, tls_flags) = if self.has_tls {
            ("https", "--profile FILE ")
        } else {
            ("http", "")
        };
        let mut text = format!("\nFerrite {} is ready.\n\n", crate::VERSION);
        for (name, value) in [
            ("PD", Some(format!("{} (clients connect here)", self.pd))),
            ("store", self.store.clone()),
            ("entry port", self.entry.map(|entry| format!("{entry} (also the HTTP API)"))),
            ("dashboard", self.status.map(|status| format!("{scheme}://{status}/"))),
            ("data", Some(self.data_dir.display().to_string())),
        ] {
            text.extend(value.map(|value| format!("  {name:<12}{value}\n")));
        }
        let ctl = ctl_command(&self.program, &self.pd, tls_flags);
        let examples = match self.store {
            Some(_) => ctl_examples(&ctl, self.api),
            None => format!("  {ctl}status\n"),
        };
        format!("{text}\nTry in another terminal:\n{examples}\nPress Ctrl-C to stop.\n")
    }
}

/// Returns the words that run this program again, because `ferrite` may not be installed.
pub fn program() -> String {
    if std::env::var_os("CARGO_PKG_NAME").is_some_and(|package| package == env!("CARGO_PKG_NAME")) && cfg!(debug_assertions) {
        return "cargo run -q --".to_owned();
    }
    let typed = std::env::args_os().next().and_then(|word| word.into_string().ok());
    let typed = typed.filter(|word| word.ends_with("/ferrite") && !word.contains(' '));
    typed.unwrap_or_else(|| "ferrite".to_owned())
}

/// Returns the start of a `ctl` command. It ends in a space, as `tls_flags` must.
pub fn ctl_command(program: &str, pd: &str, tls_flags: &str) -> String {
    match pd {
        "127.0.0.1:2379" => format!("{program} ctl {tls_flags}"),
        _ => format!("{program} ctl --pd-addr {pd} {tls_flags}"),
    }
}

/// Returns two lines that write and read a key, which is transactional if the API has such keys.
pub fn ctl_examples(ctl: &str, api: ApiVersion) -> String {
    let flags = match api {
        ApiVersion::V1 => "",
        ApiVersion::V1Ttl => "",
        ApiVersion::V2 => "--keyspace DEFAULT ",
    };
    format!("  {ctl}put {flags}greeting hello\n  {ctl}get {flags}greeting\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_fits_the_process() {
        let mut summary = Summary {
            pd: "127.0.0.1:2379".into(),
            store: Some("127.0.0.1:20160".into()),
            entry: None,
            status: "127.0.0.1:20180".parse().ok(),
            data_dir: "/data".into(),
            api: ApiVersion::V1,
            has_tls: false,
            program: "ferrite".into(),
        };
        let text = summary.render();
        for part in [
            "is ready",
            ":20160",
            "http://127.0.0.1:20180/",
            "/data",
            "ferrite ctl put greeting",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!text.contains("entry port"), "{text}");

        (summary.api, summary.pd) = (ApiVersion::V2, "db:1".into());
        assert!(
            summary
                .render()
                .contains("ctl --pd-addr db:1 get --keyspace DEFAULT greeting")
        );
        (summary.store, summary.has_tls) = (None, true);
        assert!(summary.render().contains("ctl --pd-addr db:1 --profile FILE status"));
    }
}
