//! Installs the bundle of a retired host, which stops the node and its agent, and erases their secrets.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use crypto::KeySource;
use issuer::private_file;

use super::{Bundle, CA, KEYS, RECORD, SERVER_CONFIG, identity_files, merge, remove_if_exists, systemd};
use crate::config::Config;

/// The credentials of the backups' bucket.
const AGENT_ENVIRONMENT: &str = "agent.env";

pub fn run(dir: &Path, bundle: Bundle, has_units: bool) -> Result<()> {
    let installed = check(dir, &bundle).context("nothing was changed")?;
    if has_units {
        systemd::disable()?;
        eprintln!("stopped and disabled the node and its agent");
    } else {
        eprintln!("nothing was stopped; stop the node and its agent yourself");
    }
    let [_, key] = identity_files(&installed.host);
    for name in KEYS.into_iter().chain([key.as_str(), AGENT_ENVIRONMENT]) {
        remove_if_exists(&dir.join(name))?;
    }
    // A rotation leaves keys under other names. One outside the directory may be shared with other nodes.
    if let Ok(Config { security, .. }) = Config::load(&dir.join(SERVER_CONFIG), None) {
        for source in [security.encryption.master_key, security.encryption.previous_master_key] {
            match source {
                KeySource::File { path } if path.starts_with(dir) => remove_if_exists(&path)?,
                _ => {}
            }
        }
    }
    // With this record, the node rejects the bundles from before its retirement.
    let record = Bundle {
        hosts: bundle.hosts,
        created_ms: bundle.created_ms,
        ..installed
    };
    private_file::write(&dir.join(RECORD), &record.to_text())?;
    eprintln!(
        "erased {}, {key} and {AGENT_ENVIRONMENT}; you can now delete the data directory",
        KEYS.join(", ")
    );
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "key") {
            eprintln!("warning: {} is not from a bundle; erase it yourself", path.display());
        }
    }
    Ok(())
}

/// Returns the installed bundle, if it is that of the retired host.
fn check(dir: &Path, bundle: &Bundle) -> Result<Bundle> {
    let host = &bundle.host;
    let installed = Bundle::installed(dir)?
        .with_context(|| format!("{host} was retired; to add it again, run `ferrite bundle create {host}`"))?;
    bundle.check_follows(&installed)?;
    let authorities = merge::certificates(bundle.file(CA)?);
    ensure!(
        merge::certificates(installed.file(CA)?)
            .iter()
            .any(|own| authorities.contains(own)),
        "the bundle retires the host {host} of a cluster with another CA; use this cluster's directory"
    );
    Ok(installed)
}
