//! Validates the configuration and reports all errors together.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base::log::LogFormat;
use base::options::SectionDoc;
use base::{ByteSize, TimeSpan};
use chassis::{ConfigErrors, Configuration};

use super::{
    Backend, Config, DpdkConfig, Layout, LogConfig, PoolConfig, Protocol, ReadPolicy, ServerConfig, ServerName, UserConfig,
};
use crate::command::Table;
use crate::listener::{Address, Listen};
use crate::users;

impl Configuration for Config {
    const SECTIONS: &'static [SectionDoc] = &[ServerConfig::DOC, LogConfig::DOC, DpdkConfig::DOC, PoolConfig::DOC];
    const SECRETS: &'static [&'static str] = &["pools.server-password", "pools.sentinel-password", "pools.users.password"];

    fn log(&self) -> (&str, LogFormat) {
        (&self.log.level, self.log.format)
    }

    fn documented() -> Config {
        Config {
            pools: vec![PoolConfig {
                ferrite_prefix: Some(String::new()),
                ..PoolConfig::default()
            }],
            ..Config::default()
        }
    }

    fn check(&self, errors: &mut ConfigErrors) {
        self.server.validate(errors);
        self.validate_dpdk(errors);
        errors.require(!self.pools.is_empty(), || "pools: expected at least one [[pools]]".into());
        let mut names = BTreeSet::new();
        let mut listeners = BTreeSet::new();
        for pool in &self.pools {
            errors.require(names.insert(&pool.name), || {
                format!("pools.name = {:?}: duplicate pool name", pool.name)
            });
            errors.require(pool.listen.ends_with(":0") || listeners.insert(&pool.listen), || {
                format!(
                    "pool {:?}: listen = {:?}: another pool has the same address",
                    pool.name, pool.listen
                )
            });
            pool.validate(errors, self.server.allow_insecure);
            self.validate_mirror(pool, errors);
            self.validate_raw_prefix(pool, errors);
        }
    }
}

impl Config {
    /// The key of a raw record has no separator after the prefix. The pool `app` would read and flush the keys of `app2`.
    fn validate_raw_prefix(&self, pool: &PoolConfig, errors: &mut ConfigErrors) {
        let is_raw = |pool: &PoolConfig| pool.ferrite_layout == Layout::Raw && pool.ferrite_prefix.is_some();
        let is_inside = |other: &&PoolConfig| {
            is_raw(pool) && is_raw(other) && other.prefix().len() > pool.prefix().len() && pool.overlaps(other)
        };
        for inner in self.pools.iter().filter(is_inside) {
            errors.push(format!(
                "pool {:?}: ferrite-prefix = {:?} includes the raw records of pool {:?}, whose prefix is {:?}: choose prefixes of \
                 which neither starts with the other, or convert one of the pools with `ferrite-cache-proxy migrate`",
                pool.name,
                pool.prefix(),
                inner.name,
                inner.prefix()
            ));
        }
    }

    fn validate_mirror(&self, pool: &PoolConfig, errors: &mut ConfigErrors) {
        if pool.mirror.is_empty() {
            return;
        }
        let mirror = self.pools.iter().find(|other| other.name == pool.mirror);
        let fits = mirror.is_some_and(|mirror| {
            mirror.name != pool.name
                && mirror.mirror.is_empty()
                && (mirror.protocol, pool.protocol) == (Protocol::Redis, Protocol::Redis)
                && mirror.backend != Backend::Ferrite
                && pool.backend != Backend::Ferrite
        });
        errors.require(fits, || {
            format!(
                "pool {:?}: mirror = {:?}: expected another pool that has no mirror itself; both must be Redis pools, and neither a Ferrite pool",
                pool.name, pool.mirror
            )
        });
    }
}

impl ServerConfig {
    fn validate(&self, errors: &mut ConfigErrors) {
        errors.within("server.threads", self.threads, 0, 256);
        errors.require(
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
        errors.require(!is_open || self.admin_open || self.allow_insecure, || {
            format!(
                "server.admin-addr = {} is reachable from other machines: use a loopback address, or set server.admin-open = true",
                self.admin_addr
            )
        });
        errors.within("server.drain", self.drain, TimeSpan::secs(0), TimeSpan::secs(60));
    }
}

impl PoolConfig {
    fn validate(&self, errors: &mut ConfigErrors, allow_insecure: bool) {
        let name = |option: &str| format!("pool {:?}: {option}", self.name);
        errors.require(!self.name.is_empty() && self.name.len() <= 64, || {
            "pools.name: expected 1 to 64 characters".into()
        });
        self.validate_listen(errors, allow_insecure);
        self.validate_servers(errors);
        errors.require(self.hash_tag.is_empty() || self.tag().is_some(), || {
            format!(
                "{} = {:?}: expected two ASCII characters or an empty string",
                name("hash-tag"),
                self.hash_tag
            )
        });
        errors.within(&name("databases"), self.databases as usize, 1, 1024);
        errors.require(self.database < self.databases.max(1), || {
            format!(
                "{} = {}: expected less than databases ({})",
                name("database"),
                self.database,
                self.databases
            )
        });
        let has_databases = self.protocol == Protocol::Redis && self.backend != Backend::Cluster;
        errors.require(self.database == 0 || has_databases, || {
            format!(
                "{} requires protocol = \"redis\" and a backend other than \"cluster\"",
                name("database")
            )
        });
        errors.within(
            &name("client-buffer-max"),
            self.client_buffer_max,
            ByteSize::kib(64),
            ByteSize::gib(16),
        );
        errors.within(&name("connections"), self.connections, 1, 64);
        errors.within(&name("in-flight-max"), self.in_flight_max, 1, 1_000_000);
        errors.within(&name("pipeline-max"), self.pipeline_max, 1, 100_000);
        errors.within(&name("clients-max"), self.clients_max, 1, 1_000_000);
        errors.within(&name("private-max"), self.private_max, 1, 1_000_000);
        errors.within(&name("eject-failures"), self.eject_failures as usize, 1, 1000);
        errors.within(&name("probe-successes"), self.probe_successes as usize, 1, 1000);
        errors.within(&name("request-max"), self.request_max, ByteSize::kib(1), ByteSize::gib(1));
        errors.within(&name("reply-max"), self.reply_max, ByteSize::kib(1), ByteSize::gib(2));
        let (ms, minutes) = (TimeSpan::millis, |count: u64| TimeSpan::secs(60 * count));
        errors.within(&name("timeout-connect"), self.timeout_connect, ms(1), minutes(1));
        if !self.timeout_request.0.is_zero() || self.backend == Backend::Ferrite {
            errors.within(&name("timeout-request"), self.timeout_request, ms(1), minutes(24 * 60));
        }
        errors.within(&name("probe-interval"), self.probe_interval, ms(10), minutes(10));
        errors.within(&name("refresh-interval"), self.refresh_interval, ms(100), minutes(60));
        self.validate_tls(errors);
        self.validate_ferrite(errors);
        errors.require(self.users.is_empty() || self.protocol == Protocol::Redis, || {
            format!(
                "{} requires protocol = \"redis\": memcached clients cannot authenticate",
                name("users")
            )
        });
        let mut names = BTreeSet::new();
        for user in &self.users {
            errors.require(names.insert(&user.name), || {
                format!("{}: duplicate user {:?}", name("users"), user.name)
            });
            user.validate(self, errors);
        }
    }

    fn validate_listen(&self, errors: &mut ConfigErrors, allow_insecure: bool) {
        let address = match Listen::resolve(&self.listen) {
            Ok(listen) => listen.address,
            Err(reason) => return errors.push(format!("pool {:?}: listen = {:?}: {reason}", self.name, self.listen)),
        };
        errors.require(
            matches!(address, Address::Tcp(_)) || self.tls_certificate.as_os_str().is_empty(),
            || {
                format!(
                    "pool {:?}: tls-certificate requires a TCP address in listen, not a Unix socket",
                    self.name
                )
            },
        );
        let has_users = self.protocol == Protocol::Redis && !self.users.is_empty();
        let requires_password = has_users && self.users.iter().all(|user| !user.password.is_empty());
        let is_open = address.is_public() && !requires_password && self.tls_client_ca.as_os_str().is_empty();
        errors.require(!is_open || allow_insecure, || {
            format!(
                "pool {:?}: listen = {:?} is reachable from other machines and requires no password: add users with passwords (Redis \
                 only) or tls-client-ca, listen on loopback, or set allow-insecure = true under [server]",
                self.name, self.listen
            )
        });
        let has_passwords = self.users.iter().any(|user| !user.password.is_empty());
        let exposes_passwords = address.is_public() && has_passwords && self.tls_certificate.as_os_str().is_empty();
        errors.require(!exposes_passwords || allow_insecure, || {
            format!(
                "pool {:?}: listen = {:?} would receive passwords unencrypted from other machines: set tls-certificate and tls-key, \
                 listen on loopback, or set allow-insecure = true under [server]",
                self.name, self.listen
            )
        });
    }

    fn validate_servers(&self, errors: &mut ConfigErrors) {
        let name = &self.name;
        errors.require(!self.servers.is_empty(), || {
            format!("pool {name:?}: servers: expected at least one")
        });
        errors.require(self.servers.len() <= 4096, || {
            format!("pool {name:?}: servers: expected at most 4096")
        });
        for server in &self.servers {
            match ServerName::parse(server) {
                Ok(parsed) if parsed.addr.starts_with('/') && (self.backend != Backend::Servers || self.server_tls) => errors
                    .push(format!(
                        "pool {name:?}: servers: {server:?}: a Unix socket requires backend = \"servers\" and server-tls = false"
                    )),
                Ok(_) => {}
                Err(error) => errors.push(format!("pool {name:?}: servers: {error}")),
            }
        }
        let is_redis_only = matches!(self.backend, Backend::Cluster | Backend::Sentinel);
        errors.require(!is_redis_only || self.protocol == Protocol::Redis, || {
            format!("pool {name:?}: backend = \"cluster\" and \"sentinel\" require protocol = \"redis\"")
        });
        errors.require(self.backend != Backend::Sentinel || !self.sentinel_master.is_empty(), || {
            format!("pool {name:?}: sentinel-master: expected the name of the master that the sentinels monitor")
        });
        let has_replicas = matches!(self.backend, Backend::Cluster | Backend::Sentinel);
        errors.require(self.reads == ReadPolicy::Primary || has_replicas, || {
            format!("pool {name:?}: reads from replicas require backend = \"cluster\" or \"sentinel\"")
        });
        let (hedge, most) = (self.hedge_after, self.timeout_request);
        errors.require(
            hedge.0.is_zero() || (hedge >= TimeSpan::millis(1) && (hedge <= most || most.0.is_zero())),
            || format!("pool {name:?}: hedge-after = {hedge}: expected 1ms to timeout-request ({most}), or 0s"),
        );
        errors.require(hedge.0.is_zero() || self.reads != ReadPolicy::Primary, || {
            format!("pool {name:?}: hedge-after requires reads = \"prefer-replica\" or \"nearest\"")
        });
        errors.require(!self.eject || self.backend == Backend::Servers, || {
            format!("pool {name:?}: eject requires backend = \"servers\"")
        });
    }

    fn validate_ferrite(&self, errors: &mut ConfigErrors) {
        let name = |option: &str| format!("pool {:?}: {option}", self.name);
        let is_raw = self.ferrite_layout == Layout::Raw;
        for (option, is_set) in [
            ("ferrite-prefix", !self.prefix().is_empty()),
            ("ferrite-keyspace", !self.ferrite_keyspace.is_empty()),
            ("ferrite-layout", is_raw),
            ("ferrite-foreign-prefixes", !self.ferrite_foreign_prefixes.is_empty()),
        ] {
            errors.require(!is_set || self.backend == Backend::Ferrite, || {
                format!("{} requires backend = \"ferrite\"", name(option))
            });
        }
        for (option, is_set) in [
            ("ferrite-keyspace", !self.ferrite_keyspace.is_empty()),
            ("ferrite-foreign-prefixes", !self.ferrite_foreign_prefixes.is_empty()),
        ] {
            errors.require(!is_raw || !is_set, || {
                format!("{} requires ferrite-layout = \"auto\"", name(option))
            });
        }
        for foreign in &self.ferrite_foreign_prefixes {
            let (option, own) = (name("ferrite-foreign-prefixes"), self.prefix());
            errors.require(foreign.starts_with(own), || {
                format!("{option}: {foreign:?} must start with the pool's ferrite-prefix, {own:?}")
            });
        }
        if self.backend == Backend::Ferrite {
            errors.require(self.ferrite_prefix.is_some(), || {
                format!(
                    "{} is required, because pools with the same prefix share their keys: set it to \"{}:\" for a new pool, or to \"\" \
                     to keep the data of a pool that has run without a prefix",
                    name("ferrite-prefix"),
                    self.name
                )
            });
            let last = if is_raw { 0 } else { redis_model::DATABASES - 1 };
            errors.within(&name("database"), self.database as usize, 0, last.into());
        }
        errors.within(
            &name("script-time-max"),
            self.script_time_max,
            TimeSpan::millis(1),
            TimeSpan::secs(60),
        );
        errors.within(
            &name("script-memory-max"),
            self.script_memory_max,
            ByteSize::mib(1),
            ByteSize::gib(4),
        );
    }

    fn validate_tls(&self, errors: &mut ConfigErrors) {
        let name = &self.name;
        let (certificate, key) = (&self.tls_certificate, &self.tls_key);
        errors.require(certificate.as_os_str().is_empty() == key.as_os_str().is_empty(), || {
            format!("pool {name:?}: expected both tls-certificate and tls-key, or neither")
        });
        errors.require(
            self.tls_client_ca.as_os_str().is_empty() || !certificate.as_os_str().is_empty(),
            || format!("pool {name:?}: tls-client-ca requires tls-certificate"),
        );
        let (certificate, key) = (&self.server_tls_certificate, &self.server_tls_key);
        errors.require(certificate.as_os_str().is_empty() == key.as_os_str().is_empty(), || {
            format!("pool {name:?}: expected both server-tls-certificate and server-tls-key, or neither")
        });
        errors.require(!self.server_tls || !self.server_tls_ca.as_os_str().is_empty(), || {
            format!("pool {name:?}: server-tls = true requires server-tls-ca")
        });
        if let Err(error) = crate::tls::acceptor(self) {
            errors.push(format!("pool {name:?}: {error}"));
        }
        if let Err(error) = crate::tls::connector(self) {
            errors.push(format!("pool {name:?}: {error}"));
        }
    }
}

impl UserConfig {
    fn validate(&self, pool: &PoolConfig, errors: &mut ConfigErrors) {
        let name = format!("pool {:?}: user {:?}", pool.name, self.name);
        errors.require(!self.name.is_empty(), || {
            format!("{name}: expected a name; clients that send only a password use \"default\"")
        });
        errors.require(
            self.password.is_empty() || users::Secret::parse(&self.password).is_some(),
            || format!("{name}: password: expected the output of `ferrite-cache-proxy hash-password`"),
        );
        let table = Table::redis();
        for word in &self.commands {
            // A command that is learned later can have any name.
            errors.require(pool.learn_commands || users::is_known(&table, word), || {
                format!("{name}: commands: {word:?}: expected a command or a group such as @read; commands of modules require learn-commands = true")
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_errors_are_reported_together() {
        let text = "[server]\nthreads = 1000\n[[pools]]\nname = \"a\"\nlisten = \"0.0.0.0:1\"\nservers = [\"x\"]\nhash-tag = \"{\"\n\
                    [[pools]]\nname = \"a\"\nlisten = \"127.0.0.1:7\"\nbackend = \"sentinel\"\ntimeout-request = \"25h\"\n\
                    [[pools.users]]\nname = \"u\"\npassword = \"secret\"\ncommands = [\"nope\"]\n[log]\nlevel = \"inof\"\n";
        let config: Config = toml::from_str(text).expect("reads");
        let errors = config.validate().join("\n");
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
            assert!(errors.contains(part), "{part} not in:\n{errors}");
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
            let errors = toml::from_str::<Config>(&text).expect("parses").validate().join("\n");
            assert!(errors.contains(expected), "{options}: {errors}");
        }
    }

    #[test]
    fn users_do_not_protect_a_memcached_pool() {
        let secret = users::Secret::new(b"sesame", "00");
        let errors = |protocol: &str| {
            let text = format!(
                "[[pools]]\nname = \"a\"\nlisten = \"0.0.0.0:1\"\nservers = [\"a:1\"]\nprotocol = {protocol:?}\n\
                 [[pools.users]]\nname = \"u\"\npassword = \"{secret}\"\n"
            );
            toml::from_str::<Config>(&text).expect("reads").validate()
        };
        let errors_of_redis = errors("redis");
        assert!(
            matches!(&errors_of_redis[..], [only] if only.contains("passwords unencrypted")),
            "{errors_of_redis:?}"
        );
        let errors = errors("memcached").join("\n");
        assert!(
            errors.contains("requires no password") && errors.contains("cannot authenticate"),
            "{errors}"
        );
    }

    #[test]
    fn passwords_on_a_public_address_need_tls() {
        let dir = tempfile::tempdir().expect("a directory");
        let made = rcgen::generate_simple_self_signed(vec!["localhost".into()]).expect("makes");
        let (certificate, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
        std::fs::write(&certificate, made.cert.pem()).expect("writes");
        std::fs::write(&key, made.signing_key.serialize_pem()).expect("writes");
        let tls = format!("tls-certificate = {certificate:?}\ntls-key = {key:?}");
        let secret = users::Secret::new(b"sesame", "00");
        for (server, listen, options, is_valid) in [
            ("", "0.0.0.0:1", "", false),
            ("", "0.0.0.0:1", tls.as_str(), true),
            ("allow-insecure = true", "0.0.0.0:1", "", true),
            ("", "127.0.0.1:1", "", true),
            ("", "/proxy.sock", "", true),
        ] {
            let text = format!(
                "[server]\n{server}\n[[pools]]\nname = 'a'\nlisten = '{listen}'\nservers = ['a:1']\n{options}\n\
                 [[pools.users]]\nname = 'u'\npassword = '{secret}'\n"
            );
            let errors = toml::from_str::<Config>(&text).expect("parses").validate();
            assert_eq!(errors.is_empty(), is_valid, "{text}{errors:?}");
        }
    }

    #[test]
    fn ferrite_pools_share_keys_only_if_they_name_the_same_prefix() {
        let raw = |prefix: &str| format!("ferrite-prefix = '{prefix}'\nferrite-layout = 'raw'");
        let auto = |prefix: &str| format!("ferrite-prefix = '{prefix}'");
        for (first, second, expected) in [
            (auto("a:"), String::new(), Some("pool \"b\": ferrite-prefix is required")),
            (auto(""), auto(""), None),
            (auto("app"), auto("app2"), None),
            (auto("app"), raw("app2"), None),
            (raw("app"), raw("app"), None),
            (raw("app:"), raw("app2:"), None),
            (raw("app"), raw("app2"), Some("includes the raw records of pool \"b\"")),
            (raw("app"), raw(""), Some("includes the raw records of pool \"a\"")),
        ] {
            let pool = |name: &str, options: &str| {
                format!(
                    "[[pools]]\nname = '{name}'\nlisten = '/{name}.sock'\nbackend = 'ferrite'\nservers = ['pd:1']\n{options}\n"
                )
            };
            let text = pool("a", &first) + &pool("b", &second);
            let errors = toml::from_str::<Config>(&text).expect("parses").validate();
            assert_eq!(errors.len(), usize::from(expected.is_some()), "{text}{errors:?}");
            assert!(errors.concat().contains(expected.unwrap_or_default()), "{errors:?}");
        }
    }

    #[test]
    fn the_reference_page_is_fresh() {
        let about = "The `--config` file is TOML. `--check-config` prints all errors, and `--print-config` prints the effective configuration \
                     with secrets hidden. The proxy reloads the file when it changes and on SIGHUP. If the new file has an error, the proxy \
                     rejects all of it and keeps the old configuration.";
        let page = Config::reference_page("Cache proxy", "services/cache-proxy/src/config.rs", about);
        // TOML has no value for an option that is not set.
        let page = page.replace("| `ferrite-prefix` | `\"\"` |", "| `ferrite-prefix` | none |");
        chassis::config::assert_documented::<Config>("services/cache-proxy/configuration.md", &page);
    }

    #[test]
    fn unknown_keys_are_rejected() {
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
