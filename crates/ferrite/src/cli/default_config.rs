//! The configuration file of the container image, which `FERRITE_DEFAULT_CONFIG` names.
//!
//! Arguments replace an image's whole default command, so `server --api-version v2` would lose its `--config`, and listen where no
//! published port reaches. `FERRITE_CONFIG` cannot replace that flag: a command with its own `--addr` would inherit the file's
//! advertised addresses, and one without TLS or `--allow-insecure` would no longer start.

use std::path::Path;

use anyhow::{Result, ensure};

use super::ServerArgs;
use crate::config::{Config, Role, SecurityConfig};

/// Makes the default file the `--config` of a command that has neither a file nor addresses of its own.
///
/// Returns a warning if the file is missing, or its addresses are not permitted. The server then starts without it, on loopback.
/// It fails instead if the server [needs the file](check_unused).
pub fn select(args: &mut ServerArgs) -> Result<Option<String>> {
    let Some(path) = args.default_config.take().filter(|_| args.config.is_none()) else {
        return Ok(None);
    };
    if args.addr.is_some() || args.pd_addr.is_some() {
        let advice = format!("with --addr or --pd-addr, pass --config {}", path.display());
        return check_unused(args, &path, &advice).map(|()| None);
    }
    let start = format!("warning: the server does not use {}, and listens on loopback", path.display());
    if matches!(path.try_exists(), Ok(false)) {
        return Ok(Some(format!("{start}; create that file, or pass --config")));
    }
    let mut with_file = args.clone();
    with_file.config = Some(path.clone());
    // A store beside this PD may share its network, and opens the file's entry port.
    if args.role == Some(Role::Pd) {
        with_file.entry_addr.get_or_insert_default();
    }
    if lacks_permission(with_file.clone()) {
        let advice = "other addresses require TLS, --allow-insecure or FERRITE_ALLOW_INSECURE=1";
        return check_unused(args, &path, advice).map(|()| Some(format!("{start}; {advice}")));
    }
    *args = with_file;
    Ok(None)
}

/// Fails if a server that ignores the file would lose its encryption or roles, or start an empty database beside the file's.
fn check_unused(args: &ServerArgs, path: &Path, advice: &str) -> Result<()> {
    let (file, name) = (Config::load(path, args.role), path.display());
    let has_security = match &file {
        Ok(file) => file.security != SecurityConfig::default(),
        Err(_) => mentions_security(path),
    };
    ensure!(
        !has_security,
        "the server would not use {name}, which has [security] options; {advice}"
    );
    // A command that has no use for the file does not require a valid one.
    let Ok(file) = file else { return Ok(()) };
    let is_new = args.data_dir.is_none() && !Config::default().server.data_dir.exists();
    ensure!(
        !(is_new && file.server.data_dir.exists()),
        "the server would not use {name}, and start an empty database beside {}; {advice}",
        file.server.data_dir.display()
    );
    Ok(())
}

/// Returns whether a section or a key starts with `security`, in a file that need not be valid.
fn mentions_security(path: &Path) -> bool {
    let text = std::fs::read(path).unwrap_or_default();
    let is_security = |line: &str| {
        line.trim_start_matches(['\u{feff}', ' ', '\t', '[', '"', '\''])
            .starts_with("security")
    };
    String::from_utf8_lossy(&text).lines().any(is_security)
}

/// Returns whether `--allow-insecure` would remove an error. The server's start reports all other errors.
fn lacks_permission(args: ServerArgs) -> bool {
    args.into_config().is_ok_and(|mut config| {
        let errors = config.validate().len();
        config.server.allow_insecure = true;
        config.validate().len() < errors
    })
}
