//! Reloads the configuration file on SIGHUP and when it changes. A file with any error is rejected, and the old configuration
//! stays.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use chassis::Configuration as _;
use tokio::signal::unix::Signal;

use super::Control;
use super::file_watch::Watch;
use crate::config::Config;

/// Runs until the process exits.
pub async fn follow(control: Arc<Control>, mut hangup: Signal) {
    let Some(path) = control.path.clone() else {
        return;
    };
    let mut watch = Watch::new(&path);
    let mut seen = stamp(&path);
    // The file may have changed between being read at startup and the start of the watch.
    if Config::load(&path).is_ok_and(|config| config != control.state.lock().config) {
        reload_and_log(&control, &path).await;
    }
    loop {
        let is_signalled = tokio::select! {
            _signal = hangup.recv() => true,
            () = watch.wait() => false,
        };
        let now = stamp(&path);
        if !is_signalled && (now == seen || now.is_none()) {
            continue;
        }
        seen = now;
        reload_and_log(&control, &path).await;
    }
}

async fn reload_and_log(control: &Arc<Control>, path: &Path) {
    match control.reload(path).await {
        Ok(()) => tracing::info!(path = %path.display(), "configuration reloaded"),
        Err(errors) => {
            for error in errors {
                tracing::error!(path = %path.display(), fault = error, "configuration rejected; keeping the old one");
            }
        }
    }
}

/// Identifies a version of the file. Events alone are not enough, because they also report other files in its directory.
fn stamp(path: &Path) -> Option<(SystemTime, u64, u64)> {
    let file = std::fs::metadata(path).ok()?;
    Some((file.modified().ok()?, file.len(), file.ino()))
}

impl Control {
    /// Reads and applies the file. Returns all errors.
    async fn reload(self: &Arc<Control>, path: &Path) -> Result<(), Vec<String>> {
        let config = Config::load(path).map_err(|error| vec![error])?;
        let mut errors = config.validate();
        errors.extend(self.check_fixed_options(&config));
        if !errors.is_empty() {
            return Err(errors);
        }
        self.apply_config(config).await.map_err(|error| vec![format!("{error:#}")])
    }

    /// Returns an error for each changed option that is fixed at start.
    fn check_fixed_options(&self, new: &Config) -> Vec<String> {
        let state = self.state.lock();
        let old = &state.config;
        let mut errors = Vec::new();
        let mut require_same = |name: &str, is_same: bool| {
            if !is_same {
                errors.push(format!("{name}: fixed at start; restart the proxy to change it"));
            }
        };
        require_same("server.threads", old.server.threads == new.server.threads);
        require_same("server.admin-addr", old.server.admin_addr == new.server.admin_addr);
        require_same("server.admin-open", old.server.admin_open == new.server.admin_open);
        require_same("server.drain", old.server.drain == new.server.drain);
        require_same("log", old.log == new.log);
        require_same("dpdk", old.dpdk == new.dpdk);
        for pool in &new.pools {
            let known = old.pools.iter().find(|known| known.name == pool.name);
            require_same(
                &format!("pool {:?}: protocol", pool.name),
                known.is_none_or(|known| known.protocol == pool.protocol),
            );
        }
        errors
    }
}
