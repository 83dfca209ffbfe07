//! `ferrite tikv-server` and `ferrite pd-server`, which accept the flags and configuration files of TiKV and its PD.
//!
//! Flags become settings under their upstream names, and override the file. Each setting is then applied, rejected because
//! ignoring it would be unsafe, or listed in one warning. The result is an ordinary [`Config`](crate::config::Config).

mod encryption;
mod names;
mod pd;
#[cfg(test)]
mod tests;
mod tikv;
mod translation;

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::BoolishValueParser;

pub(crate) use self::names::{log_level, option_of, to_tikv_names};
pub use self::pd::PdArgs;
pub use self::tikv::TikvArgs;
use self::translation::Translation;
use crate::failure::Failure;

/// The subcommands that a link of the same name runs.
pub const COMMANDS: [&str; 2] = ["tikv-server", "pd-server"];

/// Settings that TiKV and PD share. Later entries override earlier ones.
const RENAMED: &[(&str, &str)] = &[
    ("log-file", "log.file"),
    ("log.file.filename", "log.file"),
    ("security.cert-path", "security.cert-path"),
    ("security.key-path", "security.key-path"),
    ("security.cert-allowed-cn", "security.cert-allowed-cn"),
];

/// Flags that both commands have.
#[derive(Clone, Debug, Args)]
pub struct CommonArgs {
    /// Configuration file in the format of tikv.toml or pd.toml.
    #[arg(short = 'C', long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Validate the configuration, print all errors, and exit.
    #[arg(long, alias = "check-config")]
    pub config_check: bool,
    /// Print the equivalent configuration for `ferrite server` and exit.
    #[arg(long)]
    pub print_config: bool,
    /// trace, debug, info, warn, error or fatal [default: info].
    #[arg(short = 'L', long, alias = "log", value_name = "LEVEL")]
    log_level: Option<String>,
    /// Append the log to this file [default: standard error].
    #[arg(short = 'f', long, value_name = "FILE")]
    log_file: Option<String>,
    /// Ignored: metrics are not pushed.
    #[arg(long, value_name = "HOST:PORT")]
    metrics_addr: Option<String>,
    /// Allow non-loopback addresses without TLS.
    #[arg(long, env = "FERRITE_ALLOW_INSECURE", value_parser = BoolishValueParser::new())]
    allow_insecure: bool,
}

impl CommonArgs {
    /// Reads the file, and translates the logging and security settings that TiKV and PD share.
    fn begin(self) -> Result<Translation, Failure> {
        let mut settings = self.config.as_deref().map(Translation::load).transpose()?.unwrap_or_default();
        let config = settings.config();
        (config.is_upstream, config.security.open_access) = (true, true);
        settings.flag("log.level", self.log_level);
        settings.flag("log.file.filename", self.log_file);
        settings.flag("metric.address", self.metrics_addr);
        settings.flag("ferrite.server.allow-insecure", self.allow_insecure.then_some(true));
        settings.rename(RENAMED);
        for key in ["log-level", "log.level"] {
            settings.convert(key, "log.level", |level: String| log_level(&level));
        }
        for key in ["log-format", "log.format"] {
            settings.convert(key, "log.format", |format: String| format.replace("console", "text"));
        }
        settings.convert("log.file.max-size", "log.file-size", |mib: u32| format!("{mib}MiB"));
        // Upstream, zero keeps all files.
        settings.convert("log.file.max-backups", "log.old-files-max", |count: u32| match count {
            1..1000 => count,
            _ => 1000,
        });
        settings.convert("security.redact-info-log", "log.redact-keys", |mode: toml::Value| {
            mode.as_bool() != Some(false) && mode.as_str() != Some("off")
        });
        encryption::translate(&mut settings);
        Ok(settings)
    }
}

/// Rejects a data directory that contains one of `markers`. An empty node there would look like a successful migration.
fn check_not_upstream_data(dir: &Path, markers: &[&str]) -> Result<(), Failure> {
    if markers.iter().any(|marker| dir.join(marker).exists()) {
        Err(Failure::UpstreamData { dir: dir.to_owned() })
    } else {
        Ok(())
    }
}
