//! The URL of the project's repository. Its only place is `repository` under `[workspace.package]` in the root `Cargo.toml`.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::workspace;

/// Returns the URL in the form `https://HOST/PATH`, or `None` if it is not set.
pub fn url() -> Result<Option<String>> {
    url_in(&fs::read_to_string(workspace::root().join("Cargo.toml")).context("read Cargo.toml")?)
}

fn url_in(manifest: &str) -> Result<Option<String>> {
    let from_table = manifest.lines().skip_while(|line| line.trim() != "[workspace.package]");
    let table = from_table.skip(1).take_while(|line| !line.starts_with('['));
    let mut pairs = table.filter_map(|line| line.split_once('='));
    let Some((_, value)) = pairs.find(|(key, _)| key.trim() == "repository") else {
        return Ok(None);
    };
    let url = value.split(['"', '\'']).nth(1).unwrap_or_default();
    let url = url.trim_end_matches('/').trim_end_matches(".git");
    // These are the characters that Go allows in a module's path.
    let is_plain = |rest: &str| rest.chars().all(|c| c.is_ascii_alphanumeric() || "/.-_~".contains(c));
    ensure!(
        url.strip_prefix("https://")
            .is_some_and(|rest| rest.contains('/') && is_plain(rest)),
        "`repository` in Cargo.toml is {}; write it as \"https://HOST/PATH\", without a user or a port",
        value.trim()
    );
    Ok(Some(url.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_url_is_optional_normalized_and_validated() {
        let url = |line: &str| url_in(&format!("[workspace.package]\n{line}\n[other]\nrepository = \"a\"\n"));
        assert_eq!(url("# repository = \"a\"").unwrap(), None);
        for value in ["\"https://example.com/a/b\"", "'https://example.com/a/b.git/' # home"] {
            let found = url(&format!("repository = {value}")).unwrap();
            assert_eq!(found.as_deref(), Some("https://example.com/a/b"));
        }
        for value in [
            "",
            "git@example.com:a/b",
            "https://example.com/",
            "https://example.com:8443/a",
        ] {
            assert!(url(&format!("repository = \"{value}\"")).is_err(), "{value}");
        }
    }
}
