//! Faults of a configuration, all at once.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base::log::LogFormat;
use base::options::SectionDoc;
use base::{ByteSize, Span};
use chassis::{ConfigErrors, Configuration};

use super::{Backend, Config, LogConfig, PoolConfig, Protocol, ReadPolicy, ServerConfig, ServerName, UserConfig};
use crate::command::Table;
use crate::listener::{Address, Listen};
use crate::users;

impl Configuration for Config {
    const SECTIONS: &'static [SectionDoc] = &[ServerConfig::DOC, LogConfig::DOC, PoolConfig::DOC];
    const SECRETS: &'static [&'static str] = &["pools.server-password", "pools.sentinel-password", "pools.users.password"];

    fn log(&self) -> (&str, LogFormat) {
        (&self.log.level, self.log.format)
    }

    fn documented() -> Config {
        Config {
            pools: vec![PoolConfig::default()],
            ..Config::default()
        }
    }

    fn check(&self, faults: &mut ConfigErrors) {
        self.server.validate(faults);
        faults.require(!self.pools.is_empty(), || "pools: expected at least one [[pools]]".into());
        let mut names = BTreeSet::new();
        let mut listeners = BTreeSet::new();
        for pool in &self.pools {
            faults.require(names.insert(&pool.name), || {
                format!("pools.name = {:?}: duplicate pool name", pool.name)
            });
            faults.require(pool.listen.ends_with(":0") || listeners.insert(&pool.listen), || {
                format!(
                    "pool {:?}: listen = {:?}: another pool has the same address",
                    pool.name, pool.listen
                )
            });
            pool.validate(faults, self.server.allow_insecure);
            self.validate_mirror(pool, faults);
        }
    }
}

impl Config {
    fn validate_mirror(&self, pool: &PoolConfig, faults: &mut ConfigErrors) {
        if pool.mirror.is_empty() {
            return;
        }
        let shadow = self.pools.iter().find(|other| other.name == pool.mirror);
        let fits = shadow.is_some_and(|shadow| {
            shadow.name != pool.name
                && shadow.mirror.is_empty()
                && (shadow.protocol, pool.protocol) == (Protocol::Redis, Protocol::Redis)
                && shadow.backend != Backend::Ferrite
                && pool.backend != Backend::Ferrite
        });
        faults.require(fits, || {
            format!(
                "pool {:?}: mirror = {:?}: expected another pool that has no mirror itself; both must be Redis pools, and neither a Ferrite pool",
                pool.name, pool.mirror
            )
        });
    }
}

impl ServerConfig {
    fn validate(&self, faults: &mut ConfigErrors) {
        faults.within("server.threads", self.threads, 0, 256);
        faults.require(
            self.admin_addr.is_empty() || self.admin_addr.parse::<SocketAddr>().is_ok(),
            || {
                format!(
                    "server.admin-addr = {:?}: expected IP:PORT or an empty string",
                    self.admin_addr
                )
            },
        );
        let is_open = self
            .admin_addr
            .parse::<SocketAddr>()
            .is_ok_and(|addr| !addr.ip().is_loopback());
        faults.require(!is_open || self.admin_open || self.allow_insecure, || {
            format!(
                "server.admin-addr = {} is reachable from other machines: use a loopback address, or set server.admin-open = true",
                self.admin_addr
            )
        });
        faults.within("server.drain", self.drain, Span::secs(0), Span::secs(60));
    }
}

impl PoolConfig {
    fn validate(&self, faults: &mut ConfigErrors, allow_insecure: bool) {
        let name = |option: &str| format!("pool {:?}: {option}", self.name);
        faults.require(!self.name.is_empty() && self.name.len() <= 64, || {
            "pools.name: expected 1 to 64 characters".into()
        });
        self.validate_listen(faults, allow_insecure);
        self.validate_servers(faults);
        faults.require(self.hash_tag.is_empty() || self.tag().is_some(), || {
            format!(
                "{} = {:?}: expected two ASCII characters or an empty string",
                name("hash-tag"),
                self.hash_tag
            )
        });
        faults.within(&name("databases"), self.databases as usize, 1, 1024);
        faults.require(self.database < self.databases.max(1), || {
            format!(
                "{} = {}: expected less than databases ({})",
                name("database"),
                self.database,
                self.databases
            )
        });
        let has_databases = self.protocol == Protocol::Redis && matches!(self.backend, Backend::Servers | Backend::Sentinel);
        faults.require(self.database == 0 || has_databases, || {
            format!(
                "{} requires protocol = \"redis\" and backend = \"servers\" or \"sentinel\"",
                name("database")
            )
        });
        faults.within(
            &name("client-buffer-max"),
            self.client_buffer_max,
            ByteSize::kib(64),
            ByteSize::gib(16),
        );
        faults.within(&name("connections"), self.connections, 1, 64);
        faults.within(&name("in-flight-max"), self.in_flight_max, 1, 1_000_000);
        faults.within(&name("pipeline-max"), self.pipeline_max, 1, 100_000);
        faults.within(&name("clients-max"), self.clients_max, 1, 1_000_000);
        faults.within(&name("private-max"), self.private_max, 1, 1_000_000);
        faults.within(&name("eject-failures"), self.eject_failures as usize, 1, 1000);
        faults.within(&name("probe-successes"), self.probe_successes as usize, 1, 1000);
        faults.within(&name("request-max"), self.request_max, ByteSize::kib(1), ByteSize::gib(1));
        faults.within(&name("reply-max"), self.reply_max, ByteSize::kib(1), ByteSize::gib(2));
        let (ms, minutes) = (Span::millis, |count: u64| Span::secs(60 * count));
        faults.within(&name("timeout-connect"), self.timeout_connect, ms(1), minutes(1));
        if !self.timeout_request.0.is_zero() || self.backend == Backend::Ferrite {
            faults.within(&name("timeout-request"), self.timeout_request, ms(1), minutes(24 * 60));
        }
        faults.within(&name("probe-interval"), self.probe_interval, ms(10), minutes(10));
        faults.within(&name("refresh-interval"), self.refresh_interval, ms(100), minutes(60));
        self.validate_tls(faults);
        faults.require(self.users.is_empty() || self.protocol == Protocol::Redis, || {
            format!(
                "{} requires protocol = \"redis\": memcached clients cannot authenticate",
                name("users")
            )
        });
        let mut names = BTreeSet::new();
        for user in &self.users {
            faults.require(names.insert(&user.name), || {
                format!("{}: duplicate user {:?}", name("users"), user.name)
            });
            user.validate(self, faults);
        }
    }

    fn validate_listen(&self, faults: &mut ConfigErrors, allow_insecure: bool) {
        let address = match Listen::resolve(&self.listen) {
            Ok(listen) => listen.address,
            Err(reason) => return faults.push(format!("pool {:?}: listen = {:?}: {reason}", self.name, self.listen)),
        };
        faults.require(
            matches!(address, Address::Tcp(_)) || self.tls_certificate.as_os_str().is_empty(),
            || {
                format!(
                    "pool {:?}: tls-certificate requires a TCP address in listen, not a Unix socket",
                    self.name
                )
            },
        );
        let has_users = self.protocol == Protocol::Redis && !self.users.is_empty();
        let is_guarded = has_users && self.users.iter().all(|user| !user.password.is_empty());
        let is_open = address.is_public() && !is_guarded && self.tls_client_ca.as_os_str().is_empty();
        faults.require(!is_open || allow_insecure, || {
            format!(
                "pool {:?}: listen = {:?} is reachable from other machines and requires no password: add users with passwords (Redis \
                 only) or tls-client-ca, listen on loopback, or set allow-insecure = true under [server]",
                self.name, self.listen
            )
        });
    }

    fn validate_servers(&self, faults: &mut ConfigErrors) {
        let name = &self.name;
        faults.require(!self.servers.is_empty(), || {
            format!("pool {name:?}: servers: expected at least one")
        });
        faults.require(self.servers.len() <= 4096, || {
            format!("pool {name:?}: servers: expected at most 4096")
        });
        for server in &self.servers {
            match ServerName::parse(server) {
                Ok(parsed) if parsed.addr.starts_with('/') && (self.backend != Backend::Servers || self.server_tls) => faults
                    .push(format!(
                        "pool {name:?}: servers: {server:?}: a Unix socket requires backend = \"servers\" and server-tls = false"
                    )),
                Ok(_) => {}
                Err(fault) => faults.push(format!("pool {name:?}: servers: {fault}")),
            }
        }
        let is_redis_only = matches!(self.backend, Backend::Cluster | Backend::Sentinel);
        faults.require(!is_redis_only || self.protocol == Protocol::Redis, || {
            format!("pool {name:?}: backend = \"cluster\" and \"sentinel\" require protocol = \"redis\"")
        });
        faults.require(self.backend != Backend::Sentinel || !self.sentinel_master.is_empty(), || {
            format!("pool {name:?}: sentinel-master: expected the name of the master that the sentinels monitor")
        });
        let has_replicas = matches!(self.backend, Backend::Cluster | Backend::Sentinel);
        faults.require(self.reads == ReadPolicy::Primary || has_replicas, || {
            format!("pool {name:?}: reads from replicas require backend = \"cluster\" or \"sentinel\"")
        });
        let (hedge, most) = (self.hedge_after, self.timeout_request);
        faults.require(
            hedge.0.is_zero() || (hedge >= Span::millis(1) && (hedge <= most || most.0.is_zero())),
            || format!("pool {name:?}: hedge-after = {hedge}: expected 1ms to timeout-request ({most}), or 0s"),
        );
        faults.require(hedge.0.is_zero() || self.reads != ReadPolicy::Primary, || {
            format!("pool {name:?}: hedge-after requires reads = \"prefer-replica\" or \"nearest\"")
        });
        faults.require(!self.eject || self.backend == Backend::Servers, || {
            format!("pool {name:?}: eject requires backend = \"servers\"")
        });
        faults.require(self.ferrite_prefix.is_empty() || self.backend == Backend::Ferrite, || {
            format!("pool {name:?}: ferrite-prefix requires backend = \"ferrite\"")
        });
    }

    fn validate_tls(&self, faults: &mut ConfigErrors) {
        let name = &self.name;
        let (certificate, key) = (&self.tls_certificate, &self.tls_key);
        faults.require(certificate.as_os_str().is_empty() == key.as_os_str().is_empty(), || {
            format!("pool {name:?}: expected both tls-certificate and tls-key, or neither")
        });
        faults.require(
            self.tls_client_ca.as_os_str().is_empty() || !certificate.as_os_str().is_empty(),
            || format!("pool {name:?}: tls-client-ca requires tls-certificate"),
        );
        let (certificate, key) = (&self.server_tls_certificate, &self.server_tls_key);
        faults.require(certificate.as_os_str().is_empty() == key.as_os_str().is_empty(), || {
            format!("pool {name:?}: expected both server-tls-certificate and server-tls-key, or neither")
        });
        faults.require(!self.server_tls || !self.server_tls_ca.as_os_str().is_empty(), || {
            format!("pool {name:?}: server-tls = true requires server-tls-ca")
        });
        if let Err(error) = crate::tls::acceptor(self) {
            faults.push(format!("pool {name:?}: {error}"));
        }
        if let Err(error) = crate::tls::connector(self) {
            faults.push(format!("pool {name:?}: {error}"));
        }
    }
}

impl UserConfig {
    fn validate(&self, pool: &PoolConfig, faults: &mut ConfigErrors) {
        let name = format!("pool {:?}: user {:?}", pool.name, self.name);
        faults.require(!self.name.is_empty(), || {
            format!("{name}: expected a name; clients that send only a password use \"default\"")
        });
        faults.require(
            self.password.is_empty() || users::Secret::parse(&self.password).is_some(),
            || format!("{name}: password: expected the output of `ferrite-cache-proxy hash-password`"),
        );
        let table = Table::redis();
        for word in &self.commands {
            // What is learnt later may have any name.
            faults.require(pool.learn_commands || users::is_known(&table, word), || {
                format!("{name}: commands: {word:?}: expected a command or a group such as @read; commands of modules require learn-commands = true")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_told_at_once() {
        let text = "[server]\nthreads = 1000\n[[pools]]\nname = \"a\"\nlisten = \"0.0.0.0:1\"\nservers = [\"x\"]\nhash-tag = \"{\"\n\
                    [[pools]]\nname = \"a\"\nlisten = \"127.0.0.1:7\"\nbackend = \"sentinel\"\ntimeout-request = \"25h\"\n\
                    [[pools.users]]\nname = \"u\"\npassword = \"secret\"\ncommands = [\"nope\"]\n[log]\nlevel = \"inof\"\n";
        let config: Config = toml::from_str(text).expect("reads");
        let faults = config.validate().join("\n");
        for part in [
            "server.threads",
            "no password",
            "HOST:PORT",
            "hash-tag",
            "duplicate pool name",
            "sentinel-master",
            "expected at least one",
            "timeout-request",
            "hash-password",
            "\"nope\"",
            "log.level",
        ] {
            assert!(faults.contains(part), "{part} not in:\n{faults}");
        }
    }

    #[test]
    fn unsupported_combinations_are_rejected() {
        for (options, expected) in [
            ("servers = ['/a.sock']\nbackend = 'cluster'", "a Unix socket requires"),
            ("servers = ['/a.sock']\nserver-tls = true", "a Unix socket requires"),
            ("tls-certificate = 'a.pem'", "requires a TCP address"),
            ("database = 16", "expected less than databases"),
            ("database = 1\nbackend = 'cluster'", "database requires"),
            ("database = 1\nprotocol = 'memcached'", "database requires"),
            ("timeout-request = '0s'\nbackend = 'ferrite'", "timeout-request"),
        ] {
            let text = format!("[[pools]]\nname = 'a'\nlisten = '/proxy.sock'\n{options}");
            let faults = toml::from_str::<Config>(&text).expect("parses").validate().join("\n");
            assert!(faults.contains(expected), "{options}: {faults}");
        }
    }

    #[test]
    fn users_guard_no_memcached_pool() {
        let secret = users::Secret::new(b"sesame", "00");
        let faults = |protocol: &str| {
            let text = format!(
                "[[pools]]\nname = \"a\"\nlisten = \"0.0.0.0:1\"\nservers = [\"a:1\"]\nprotocol = {protocol:?}\n\
                 [[pools.users]]\nname = \"u\"\npassword = \"{secret}\"\n"
            );
            toml::from_str::<Config>(&text).expect("reads").validate()
        };
        assert_eq!(faults("redis"), Vec::<String>::new());
        let faults = faults("memcached").join("\n");
        assert!(
            faults.contains("requires no password") && faults.contains("cannot authenticate"),
            "{faults}"
        );
    }

    #[test]
    fn the_reference_page_is_fresh() {
        let about = "The `--config` file is TOML. `--check-config` prints all errors, and `--print-config` prints the effective configuration \
                     with secrets hidden. The proxy reloads the file when it changes and on SIGHUP. If the new file has an error, the proxy \
                     rejects all of it and keeps the old configuration.";
        let page = Config::reference_page("Cache proxy", "services/cache-proxy/src/config.rs", about);
        chassis::config::assert_documented::<Config>("services/cache-proxy-configuration.md", &page);
    }

    #[test]
    fn unknown_keys_are_refused() {
        let error = toml::from_str::<Config>("[[pools]]\nserver = [\"a:1\"]\n").expect_err("no such option");
        assert!(error.to_string().contains("servers"), "{error}");
    }

    #[test]
    fn servers_are_read_as_twemproxy_writes_them() {
        let parse = |text| ServerName::parse(text).map(|server| (server.addr, server.weight, server.ring_name));
        assert_eq!(parse("a:1"), Ok(("a:1".into(), 1, "a:1".into())));
        assert_eq!(parse("a:1:5 one"), Ok(("a:1".into(), 5, "one".into())));
        assert_eq!(parse("a:11211:2"), Ok(("a:11211".into(), 2, "a".into())));
        assert_eq!(parse("[::1]:7:2"), Ok(("[::1]:7".into(), 2, "[::1]:7".into())));
        assert_eq!(parse("/run/a.sock"), Ok(("/run/a.sock".into(), 1, "/run/a.sock:".into())));
        assert_eq!(parse("/run/a.sock:3 one"), Ok(("/run/a.sock".into(), 3, "one".into())));
        for bad in ["/run/a.sock:0", "", "a", "a:0", "a:x", "a:1:0", "a:1:x", ":1"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
