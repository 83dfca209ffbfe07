//! Translates bazel-remote's flags and `BAZEL_REMOTE_*` environment variables into the configuration.
//!
//! A setting without an equivalent causes a warning. If it restricts access, it is an error instead.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;

use anyhow::{bail, ensure};
use base::ByteSize;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::config::{Config, Role, UpstreamConfig};

const ENV_PREFIX: &str = "BAZEL_REMOTE_";
const HTTP_PORT: u16 = 8080;
const GRPC_PORT: u16 = 9092;
/// The value name of a switch, which is written as `--name` or `--name=false`.
const BOOL: &str = "BOOL";

/// Name, value name and help text of the flags that `--help` lists.
const DOCUMENTED: &[(&str, &str, &str)] = &[
    ("dir", "DIR", "Data directory; also selects the default ports 8080 and 9092"),
    ("max_size", "GIB", "Cache size"),
    ("max_blob_size", "BYTES", "Maximum size of a blob"),
    ("http_address", "[HOST]:PORT", "Listen address"),
    ("grpc_address", "[HOST]:PORT", "Second listen address, or \"none\""),
    ("htpasswd_file", "FILE", "Require a password from this file"),
    ("tls_cert_file", "FILE", "Server certificate"),
    ("tls_key_file", "FILE", "Server private key"),
    ("tls_ca_file", "FILE", "Require a client certificate from this CA"),
    ("allow_unauthenticated_reads", BOOL, "Require credentials only for writes"),
    ("access_log_level", "all|none", "Whether to log every request"),
];
const OTHER_VALUES: &[&str] = &[
    "config_file",
    "max_size_hard_limit",
    "host",
    "port",
    "grpc_port",
    "min_tls_version",
    "num_uploaders",
    "max_queued_uploads",
    "s3.bucket",
    "s3.prefix",
    "s3.endpoint",
    "s3.region",
    "s3.auth_method",
    "s3.access_key_id",
    "s3.secret_access_key",
    "s3.session_token",
    "gcs_proxy.bucket",
    "gcs_proxy.json_credentials_file",
];
/// Only the first one changes anything. The others ask for what this server always does.
const OTHER_SWITCHES: &[&str] = &[
    "s3.disable_ssl",
    "gcs_proxy.use_default_credentials",
    "enable_ac_key_instance_mangling",
    "enable_endpoint_metrics",
];
const IGNORED_VALUES: &[&str] = &[
    "storage_mode",
    "zstd_implementation",
    "profile_address",
    "profile_host",
    "profile_port",
    "http_read_timeout",
    "http_write_timeout",
    "idle_timeout",
    "max_proxy_blob_size",
    "log_timezone",
    "s3.bucket_lookup_type",
    "s3.key_version",
    "s3.max_idle_conns",
];
const IGNORED_SWITCHES: &[&str] = &[
    "disable_http_ac_validation",
    "disable_grpc_ac_deps_check",
    "experimental_remote_asset_api",
    "http_metrics_prefix",
    "s3.update_timestamps",
];

/// Every accepted flag. Hidden ones have no help text.
fn all_flags() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    let values = OTHER_VALUES.iter().chain(IGNORED_VALUES).map(|name| (*name, "VALUE", ""));
    let switches = OTHER_SWITCHES.iter().chain(IGNORED_SWITCHES).map(|name| (*name, BOOL, ""));
    DOCUMENTED.iter().copied().chain(values).chain(switches)
}

fn env_name(flag: &str) -> String {
    let name = flag
        .trim_start_matches("allow_")
        .replace("gcs_proxy", "gcs")
        .replace('.', "_");
    format!("{ENV_PREFIX}{}", name.to_uppercase())
}

/// The settings that were given, by flag name. A flag overrides its environment variable.
pub(super) struct Flags {
    values: BTreeMap<&'static str, String>,
    unknown_variables: Vec<String>,
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        let command = command.args(all_flags().map(|(name, value_name, help)| {
            let arg = Arg::new(name).long(name).value_name(value_name).overrides_with(name);
            let arg = arg.help(help).hide(help.is_empty());
            let arg = arg.help_heading("bazel-remote options (also as BAZEL_REMOTE_* variables)");
            match value_name {
                BOOL => arg.num_args(0..=1).require_equals(true).default_missing_value("true"),
                _ => arg.allow_negative_numbers(true),
            }
        }));
        // With one of these, an empty command line starts the server instead of printing the help.
        command
            .mut_arg("dir", |arg| arg.env("BAZEL_REMOTE_DIR").hide_env(true))
            .mut_arg("config_file", |arg| arg.env("BAZEL_REMOTE_CONFIG_FILE"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        let mut variables: BTreeMap<String, String> = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
            .filter(|(name, value)| is_setting(name, value))
            .collect();
        let values = all_flags().filter_map(|(name, ..)| {
            let variable = variables.remove(&env_name(name));
            let value = matches.get_one::<String>(name).cloned().or(variable)?;
            (!value.is_empty()).then_some((name, value))
        });
        Ok(Flags {
            values: values.collect(),
            unknown_variables: variables.into_keys().collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Flags::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Excludes the variables that Kubernetes sets for a service named `bazel-remote`.
fn is_setting(name: &str, value: &str) -> bool {
    let Some(name) = name.strip_prefix(ENV_PREFIX) else {
        return false;
    };
    !(value.is_empty() || value.starts_with("tcp://") || name.starts_with("SERVICE_") || name.starts_with("PORT_"))
}

impl Flags {
    /// Applies the settings and returns warnings. `has_own_address` turns off bazel-remote's default ports.
    pub(super) fn apply(&self, config: &mut Config, has_own_address: bool) -> anyhow::Result<Vec<String>> {
        ensure!(
            self.get("config_file").is_none(),
            "bazel-remote's --config_file is not supported: pass its settings as flags, or use a TOML file with --config"
        );
        self.apply_storage(config)?;
        self.apply_listeners(config, has_own_address)?;
        self.apply_access(config)?;
        self.apply_upstream(&mut config.upstream)?;
        if let Some(level) = self.one_of("access_log_level", &["all", "none"])? {
            config.log.access = level == "all";
        }
        let ignored = IGNORED_VALUES
            .iter()
            .chain(IGNORED_SWITCHES)
            .filter(|name| self.get(name).is_some());
        let ignored = ignored.map(|name| describe(name)).chain(self.unknown_variables.clone());
        let mut warnings: Vec<_> = ignored
            .map(|name| format!("{name} is not supported and has no effect"))
            .collect();
        if self.get("dir").is_some() && !has_own_address && self.get("http_address").or(self.get("host")).is_none() {
            warnings.push("unlike bazel-remote, this server listens on loopback by default; see --http_address".to_owned());
        }
        Ok(warnings)
    }

    fn apply_storage(&self, config: &mut Config) -> anyhow::Result<()> {
        let store = &mut config.store;
        self.set("dir", &mut store.data_dir)?;
        let gib = |count: u64| ByteSize(count.saturating_mul(1 << 30));
        if let Some(size) = self.parse::<u32>("max_size")? {
            store.size_max = gib(size.into());
        }
        if let Some(limit @ 1..) = self.parse::<i32>("max_size_hard_limit")? {
            store.size_soft = std::mem::replace(&mut store.size_max, gib(limit as u64));
        }
        if let Some(size) = self.parse("max_blob_size")? {
            store.blob_max = ByteSize(size).min(gib(1024));
        }
        Ok(())
    }

    fn apply_listeners(&self, config: &mut Config, has_own_address: bool) -> anyhow::Result<()> {
        let server = &mut config.server;
        let uses_default_ports = self.get("dir").is_some() && !has_own_address;
        let (host, port) = (self.get("host"), self.parse("port")?);
        if let Some(address) = self.get("http_address") {
            server.addr = resolve("http_address", address)?.to_string();
        } else if uses_default_ports || host.is_some() || port.is_some() {
            let address = format!("{}:{}", host.unwrap_or("127.0.0.1"), port.unwrap_or(HTTP_PORT));
            server.addr = resolve("host", &address)?.to_string();
        }
        let grpc_port = self.parse("grpc_port")?.or(uses_default_ports.then_some(GRPC_PORT));
        server.grpc_addr = match (self.get("grpc_address"), grpc_port) {
            (Some("none"), _) | (None, Some(0)) => String::new(),
            (Some(address), _) => resolve("grpc_address", address)?.to_string(),
            (None, Some(port)) => {
                let ip = server
                    .addr
                    .parse()
                    .map_or(Ipv4Addr::LOCALHOST.into(), |main: SocketAddr| main.ip());
                SocketAddr::new(ip, port).to_string()
            }
            (None, None) => return Ok(()),
        };
        Ok(())
    }

    fn apply_access(&self, config: &mut Config) -> anyhow::Result<()> {
        if let Some(name) = self.unknown_variables.iter().find(|name| name.contains("_LDAP_")) {
            bail!("{name} is set, but LDAP is not supported: use --htpasswd_file or --tls_ca_file");
        }
        // The server always accepts TLS 1.2 and 1.3, and nothing older.
        self.one_of("min_tls_version", &["1.0", "1.1", "1.2"])?;
        self.set("htpasswd_file", &mut config.access.htpasswd_file)?;
        self.set("tls_cert_file", &mut config.tls.certificate)?;
        self.set("tls_key_file", &mut config.tls.key)?;
        if let Some(path) = self.get("tls_ca_file") {
            ensure!(
                !config.tls.certificate.as_os_str().is_empty(),
                "--tls_ca_file requires --tls_cert_file and --tls_key_file"
            );
            ensure!(
                self.get("htpasswd_file").is_none(),
                "use either --tls_ca_file or --htpasswd_file"
            );
            config.tls.client_ca = path.into();
            config.tls.client_role = Role::Write;
        }
        if self.is_on("allow_unauthenticated_reads")? {
            config.access.anonymous = Role::Read;
        } else if self.get("htpasswd_file").or(self.get("tls_ca_file")).is_some() {
            config.access.anonymous = Role::None;
        }
        Ok(())
    }

    fn apply_upstream(&self, upstream: &mut UpstreamConfig) -> anyhow::Result<()> {
        self.set("num_uploaders", &mut upstream.parallel)?;
        self.set("max_queued_uploads", &mut upstream.queue_max)?;
        self.one_of("s3.auth_method", &["access_key", "iam_role"])?;
        let prefix = self.get("s3.prefix").unwrap_or_default().trim_matches('/');
        let root = match (self.get("s3.bucket"), self.get("gcs_proxy.bucket")) {
            (Some(_), Some(_)) => bail!("use either --s3.bucket or --gcs_proxy.bucket"),
            (Some(bucket), None) => format!("s3://{bucket}/{prefix}"),
            (None, Some(bucket)) => format!("gs://{bucket}"),
            (None, None) => return Ok(()),
        };
        // bazel-remote's objects have another format under similar names, and would be deleted as corrupt.
        upstream.url = format!("{}/ferrite", root.trim_end_matches('/'));
        for (flag, option) in [
            ("s3.region", "aws_region"),
            ("s3.access_key_id", "aws_access_key_id"),
            ("s3.secret_access_key", "aws_secret_access_key"),
            ("s3.session_token", "aws_session_token"),
            ("gcs_proxy.json_credentials_file", "google_service_account"),
        ] {
            upstream
                .options
                .extend(self.get(flag).map(|value| (option.to_owned(), value.to_owned())));
        }
        // AWS's global endpoint redirects to the regional one, which the client derives from the region.
        if let Some(endpoint) = self.get("s3.endpoint").filter(|endpoint| *endpoint != "s3.amazonaws.com") {
            let is_plain = self.is_on("s3.disable_ssl")?;
            let scheme = if is_plain { "http" } else { "https" };
            upstream
                .options
                .insert("aws_endpoint".into(), format!("{scheme}://{endpoint}"));
            upstream.options.insert("aws_allow_http".into(), is_plain.to_string());
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(all_flags().any(|(known, ..)| known == name), "{name} is not declared");
        self.values.get(name).map(String::as_str)
    }

    fn parse<T: FromStr<Err: std::fmt::Display>>(&self, name: &str) -> anyhow::Result<Option<T>> {
        let Some(value) = self.get(name) else { return Ok(None) };
        value.parse().map(Some).map_err(|error| invalid(name, value, error))
    }

    fn set<T: FromStr<Err: std::fmt::Display>>(&self, name: &str, option: &mut T) -> anyhow::Result<()> {
        if let Some(value) = self.parse(name)? {
            *option = value;
        }
        Ok(())
    }

    fn one_of(&self, name: &str, allowed: &[&str]) -> anyhow::Result<Option<&str>> {
        match self.get(name) {
            Some(value) if !allowed.contains(&value) => Err(invalid(name, value, format!("expected {}", allowed.join(" or ")))),
            value => Ok(value),
        }
    }

    fn is_on(&self, name: &str) -> anyhow::Result<bool> {
        match self.get(name).map(str::to_lowercase).as_deref() {
            Some("1" | "t" | "true") => Ok(true),
            Some("0" | "f" | "false") | None => Ok(false),
            Some(value) => Err(invalid(name, value, "expected true or false")),
        }
    }
}

/// Resolves `[HOST]:PORT`, preferring IPv4. An empty host means all interfaces.
fn resolve(name: &str, address: &str) -> anyhow::Result<SocketAddr> {
    let full = match address.rfind(':') {
        Some(0) => format!("0.0.0.0{address}"),
        _ => address.to_owned(),
    };
    let found = full
        .to_socket_addrs()
        .ok()
        .and_then(|all| all.min_by_key(SocketAddr::is_ipv6));
    found.ok_or_else(|| invalid(name, address, "expected a TCP address, [HOST]:PORT"))
}

fn describe(name: &str) -> String {
    format!("--{name} ({})", env_name(name))
}

fn invalid(name: &str, value: &str, reason: impl std::fmt::Display) -> anyhow::Error {
    anyhow::anyhow!("invalid value {value:?} for {}: {reason}", describe(name))
}
