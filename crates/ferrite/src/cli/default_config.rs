//! The configuration file of the container image, which `FERRITE_DEFAULT_CONFIG` names.
//!
//! Arguments replace an image's whole default command, so `server --api-version v2` would lose its `--config`, and listen where no
//! published port reaches. `FERRITE_CONFIG` cannot replace that flag: a command with its own `--addr` would inherit the file's
//! advertised addresses, and one without TLS or `--allow-insecure` would no longer start.

use super::ServerArgs;
use crate::config::Role;

/// Makes the default file the `--config` of a command that has neither a file nor addresses of its own.
///
/// Returns a warning if the file is missing, or its addresses are not permitted. The server then starts without it, on loopback.
pub fn select(args: &mut ServerArgs) -> Option<String> {
    let path = args.default_config.take()?;
    if args.config.is_some() || args.addr.is_some() || args.pd_addr.is_some() {
        return None;
    }
    let start = format!("warning: the server does not use {}, and listens on loopback", path.display());
    if matches!(path.try_exists(), Ok(false)) {
        return Some(format!("{start}; create that file, or pass --config"));
    }
    let mut with_file = args.clone();
    with_file.config = Some(path);
    // A store beside this PD may share its network, and opens the file's entry port.
    if args.role == Some(Role::Pd) {
        with_file.entry_addr.get_or_insert_default();
    }
    if lacks_permission(with_file.clone()) {
        return Some(format!(
            "{start}; other addresses require TLS, --allow-insecure or FERRITE_ALLOW_INSECURE=1"
        ));
    }
    *args = with_file;
    None
}

/// Returns whether `--allow-insecure` would remove an error. The server's start reports all other errors.
fn lacks_permission(args: ServerArgs) -> bool {
    args.into_config().is_ok_and(|mut config| {
        let errors = config.validate().len();
        config.server.allow_insecure = true;
        config.validate().len() < errors
    })
}
