//! Converts a twemproxy configuration. The result routes keys, authenticates and times out as twemproxy does, or the file is
//! rejected.

mod yaml;

use std::collections::BTreeSet;

use base::TimeSpan;
use chassis::Configuration as _;

use crate::config::{Config, PORT_UNNAMED, PoolConfig, Protocol, ServerName, UserConfig};
use crate::listener::Listen;
use crate::ring::Distribution;
use crate::users::Secret;
use yaml::{Setting, Value};

/// The largest `timeout-connect`. In twemproxy, `timeout` also covers connecting.
const CONNECT_MAX: TimeSpan = TimeSpan::secs(60);
/// The largest `clients-max`. twemproxy accepts `client_connections` but never enforces it.
const CLIENTS_MAX: usize = 1_000_000;
/// twemproxy's default `server_failure_limit`.
const FAILURE_LIMIT: u32 = 2;

/// Returns the TOML for the twemproxy configuration `text`. It starts with a comment line for each thing that the operator must
/// know or do. The error names the line or the pool.
pub fn convert(text: &str) -> Result<String, String> {
    let mut config = Config::default();
    let mut notes = Vec::new();
    for (name, settings) in yaml::parse(text)? {
        config.pools.push(pool(name, &settings, &mut notes)?);
    }
    // Exposing a pool without a password or without TLS is the operator's decision, so it gets a note. It is neither an error nor
    // allowed by default.
    config.server.allow_insecure = true;
    let errors = config.validate();
    if !errors.is_empty() {
        return Err(errors.join("\n"));
    }
    for pool in &config.pools {
        if Listen::resolve(&pool.listen)?.address.is_public() {
            let (flaw, remedy) = if pool.users.is_empty() {
                ("has no password", "authentication")
            } else {
                ("would receive its password unencrypted", "tls-certificate and tls-key")
            };
            notes.push(format!(
                "pool {:?} listens on {}, which other machines can reach, and {flaw}. The proxy does not start until you listen on \
                 loopback, add {remedy}, or add these two lines to the top of this file:",
                pool.name, pool.listen
            ));
            notes.extend(["  [server]".into(), "  allow-insecure = true".into()]);
        }
    }
    render(&config.pools, &notes)
}

fn pool(name: String, settings: &[Setting], notes: &mut Vec<String>) -> Result<PoolConfig, String> {
    // twemproxy's defaults, where they differ from ours.
    let mut pool = PoolConfig {
        name,
        protocol: Protocol::Memcached,
        timeout_request: TimeSpan::secs(0),
        timeout_connect: CONNECT_MAX,
        clients_max: CLIENTS_MAX,
        eject_failures: FAILURE_LIMIT,
        ..PoolConfig::default()
    };
    let mut note = |name: &str, text: &str| notes.push(format!("pool {name:?}: {text}"));
    for Setting { line, key, value } in settings {
        let remark = match (key.as_str(), value) {
            ("servers", Value::List(servers)) => {
                pool.servers.clone_from(servers);
                Ok(None)
            }
            ("servers", Value::Scalar(_)) => Err("expected a list".into()),
            (_, Value::List(_)) => Err("expected a single value".into()),
            (key, Value::Scalar(value)) => set(&mut pool, key, value),
        };
        if let Some(remark) = remark.map_err(|error| format!("line {line}: {key}: {error}"))? {
            note(&pool.name, remark);
        }
    }
    let in_pool = |error: String| format!("pool {:?}: {error}", pool.name);
    if pool.protocol == Protocol::Memcached {
        if !pool.users.is_empty() {
            return Err(in_pool("redis_auth requires redis: true".into()));
        }
        pool.database = 0;
    }
    let has_unix_server = pool.servers.iter().any(|server| server.starts_with('/'));
    if pool.database > 0 && (has_unix_server || !pool.users.is_empty()) {
        return Err(in_pool(format!(
            "twemproxy ignores redis_db for servers on Unix sockets and for servers that require a password, so the keys may be in \
             database 0. Remove redis_db and convert again; if the keys are in database {0}, then set database = {0}",
            pool.database
        )));
    }
    pool.databases = pool.databases.max(pool.database.saturating_add(1));
    pool.servers = servers(&pool.servers, pool.distribution).map_err(in_pool)?;
    if pool.timeout_request.0.is_zero() {
        let text = "requests have no timeout, as in twemproxy. Remove timeout-request and timeout-connect to use the recommended defaults.";
        note(&pool.name, text);
    }
    if pool.eject {
        let text = "an ejected server returns after probe-successes successful probes, not after server_retry_timeout.";
        note(&pool.name, text);
    }
    Ok(pool)
}

/// Applies one setting. Returns a note if it works differently here.
fn set(pool: &mut PoolConfig, key: &str, value: &str) -> Result<Option<&'static str>, String> {
    let number = || {
        value
            .parse::<u32>()
            .map_err(|_error| format!("expected a number, found {value:?}"))
    };
    let boolean = || {
        let parsed = value.to_ascii_lowercase().parse::<bool>();
        parsed.map_err(|_error| format!("expected true or false, found {value:?}"))
    };
    match key {
        "listen" => pool.listen = listen(value),
        "redis" => pool.protocol = if boolean()? { Protocol::Redis } else { Protocol::Memcached },
        "hash" => pool.hash = word(value)?,
        "distribution" => pool.distribution = word(value)?,
        "hash_tag" => pool.hash_tag = value.into(),
        "timeout" => {
            pool.timeout_request = TimeSpan::millis(number()?.into());
            if !pool.timeout_request.0.is_zero() {
                pool.timeout_connect = pool.timeout_request.min(CONNECT_MAX);
            }
        }
        "server_connections" => pool.connections = number()? as usize,
        "auto_eject_hosts" => pool.eject = boolean()?,
        "server_failure_limit" => pool.eject_failures = number()?.max(1),
        "redis_db" => pool.database = number()?,
        "redis_auth" if value.is_empty() => {}
        // twemproxy requires this password from clients and sends it to servers.
        "redis_auth" => {
            pool.server_password = value.into();
            pool.users = vec![UserConfig {
                name: "default".into(),
                password: Secret::generate(value)?.to_string(),
                ..UserConfig::default()
            }];
        }
        "client_connections" => {
            return Ok(
                (number()? > 0).then_some("client_connections is ignored, as in twemproxy. Set clients-max to enforce a limit.")
            );
        }
        "reuseport" if boolean()? => {
            return Err("two processes cannot share a port: remove this line and run one proxy, which uses all cores".into());
        }
        "backlog" | "server_retry_timeout" => _ = number()?,
        "preconnect" | "tcpkeepalive" | "reuseport" => _ = boolean()?,
        _ => return Err("not a setting of twemproxy 0.5".into()),
    }
    Ok(None)
}

fn listen(value: &str) -> String {
    match value.rsplit_once(':') {
        Some((host, port)) if !value.starts_with('/') => format!("{}:{port}", bracketed(host)),
        // To twemproxy, mode 0 means that no mode is given.
        _ => match value.rsplit_once(' ') {
            Some((path, mode)) if u32::from_str_radix(mode, 8) == Ok(0) => path.into(),
            _ => value.into(),
        },
    }
}

/// Rewrites the entries of `servers` where the proxy would read them differently from twemproxy.
fn servers(entries: &[String], distribution: Distribution) -> Result<Vec<String>, String> {
    let mut names = BTreeSet::new();
    let convert = |entry: &String| {
        let (place, mut name) = entry
            .rsplit_once(' ')
            .map_or((entry.as_str(), None), |(place, name)| (place, Some(name)));
        let malformed =
            || format!("server {entry:?}: expected HOST:PORT:WEIGHT or /PATH:WEIGHT, and optionally a name without spaces");
        let (addr, weight) = place
            .rsplit_once(':')
            .filter(|_| !place.contains(' '))
            .ok_or_else(malformed)?;
        let mut new_addr = addr.to_owned();
        if !addr.starts_with('/') {
            let (host, port) = addr.rsplit_once(':').ok_or_else(malformed)?;
            new_addr = format!("{}:{port}", bracketed(host));
            // The position on the ring comes from the address as twemproxy spells it.
            if new_addr != addr {
                name = name.or(Some(if port == PORT_UNNAMED { host } else { addr }));
            }
        }
        // twemproxy's random distribution ignores weights.
        let weight = if distribution == Distribution::Random { "1" } else { weight };
        let converted = format!("{new_addr}:{weight} {}", name.unwrap_or_default())
            .trim_end()
            .to_owned();
        let name = ServerName::parse(&converted)?.ring_name;
        match names.replace(name) {
            Some(name) => Err(format!("two servers have the name {name:?}")),
            None => Ok(converted),
        }
    };
    entries.iter().map(convert).collect()
}

/// twemproxy writes IPv6 addresses without brackets.
fn bracketed(host: &str) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.into()
    }
}

/// Parses the name of a hash or a distribution.
fn word<T: serde::de::DeserializeOwned>(value: &str) -> Result<T, String> {
    let parsed = toml::Value::String(value.into()).try_into();
    parsed.map_err(|error: toml::de::Error| error.message().to_owned())
}

/// Writes the notes, and the values that differ from the defaults.
fn render(pools: &[PoolConfig], notes: &[String]) -> Result<String, String> {
    let defaults = toml::Table::try_from(PoolConfig::default()).map_err(|error| error.to_string())?;
    let mut list = Vec::new();
    for pool in pools {
        let mut table = toml::Table::try_from(pool).map_err(|error| error.to_string())?;
        table.retain(|key, value| defaults.get(key) != Some(value));
        list.push(toml::Value::Table(table));
    }
    let root = toml::Table::from_iter([("pools".into(), toml::Value::Array(list))]);
    let comments: String = notes.iter().map(|note| format!("# {note}\n")).collect();
    Ok(comments + &toml::to_string(&root).map_err(|error| error.to_string())?)
}

#[cfg(test)]
mod tests;
