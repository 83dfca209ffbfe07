//! `INFO`, `SLOWLOG`, `HOTKEYS`, `CLIENT LIST`, and the `CLUSTER` commands, which present the proxy as a single-node cluster.

use std::fmt::Write as _;
use std::rc::Rc;
use std::sync::Arc;

use super::{Flow, Request, Session};
use crate::backend_info::Report;
use crate::hash::{SLOTS, slot};
use crate::meter::RequestRecord;
use crate::pool::View;
use crate::registry::ClientInfo;
use crate::resp::number;
use crate::resp::write;

/// The proxy's node id. Clients see one node, however many servers there are.
const NODE_ID: &str = "0000000000000000000000000000000000000001";

/// Formats a line of `CLIENT LIST`.
pub(super) fn client_line(client_info: &ClientInfo) -> String {
    let attributes = client_info.attributes.lock();
    let age = base::WallTime::now().seconds().saturating_sub(client_info.since.seconds());
    format!(
        "id={} addr={} laddr={} name={} age={age} db={} user={} lib-name={} lib-ver={} resp={}\n",
        client_info.id,
        client_info.addr,
        client_info.local,
        attributes.name,
        attributes.db,
        attributes.user,
        attributes.library,
        attributes.version,
        attributes.resp
    )
}

impl Session {
    /// Returns `None` if the servers have not been asked yet. The request must then wait; the next plan wakes the session.
    pub(super) fn backend_report(&mut self, view: &View) -> Option<Arc<Report>> {
        let report = match view.store {
            Some(_) => Some(Arc::new(Report::ferrite())),
            None => view.plan.backend_info.get(),
        };
        self.awaits_backend = report.is_none();
        report
    }

    /// The `Server` section of `INFO`.
    fn server_section(&self, view: &View, backend: &Report) -> String {
        let process = &self.pool.meter.registry.process;
        let uptime = crate::clock::now().since(process.started).as_secs();
        let mode = if view.topology.is_cluster() { "cluster" } else { "standalone" };
        let port = self.client_info.local.rsplit_once(':').map_or("0", |(_host, port)| port);
        let fields: [(&str, &dyn std::fmt::Display); 13] = [
            ("redis_version", &backend.version()),
            ("redis_mode", &mode),
            ("os", &format!("Linux {}", std::env::consts::ARCH)),
            ("arch_bits", &usize::BITS),
            ("process_id", &std::process::id()),
            ("run_id", &process.run_id),
            ("tcp_port", &port),
            ("uptime_in_seconds", &uptime),
            ("uptime_in_days", &(uptime / 86_400)),
            ("proxy", &"ferrite-cache-proxy"),
            ("proxy_version", &env!("CARGO_PKG_VERSION")),
            ("pool", &view.config.name),
            ("backend", &format!("{:?}", view.config.backend).to_lowercase()),
        ];
        let lines: String = fields.iter().map(|(name, value)| format!("{name}:{value}\r\n")).collect();
        format!("# Server\r\n{lines}\r\n")
    }

    pub(super) fn info(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        let Some(backend) = self.backend_report(view) else {
            return Flow::Wait;
        };
        let sections: Vec<String> = (1..request.args.len())
            .map(|at| String::from_utf8_lossy(request.arg(at)).to_lowercase())
            .collect();
        let is_requested = |section: &str| {
            sections.is_empty()
                || sections
                    .iter()
                    .any(|word| word == section || matches!(word.as_str(), "all" | "everything" | "default"))
        };
        let registry = &self.pool.meter.registry;
        let mut text = String::new();
        if is_requested("server") {
            text += &self.server_section(view, &backend);
        }
        let thread_stats: Vec<_> = registry
            .pools()
            .into_iter()
            .filter(|(pool, _)| *pool == view.config.name)
            .collect();
        let sum = |of: fn(&crate::meter::PoolStats) -> u64| thread_stats.iter().map(|(_, stats)| of(stats)).sum::<u64>();
        if is_requested("clients") {
            let clients = registry.clients(&view.config.name);
            let _ = write!(
                text,
                "# Clients\r\nconnected_clients:{}\r\nmaxclients:{}\r\nblocked_clients:{}\r\nprivate_connections:{}\r\n\r\n",
                sum(|stats| stats.clients.get()),
                view.config.clients_max,
                clients.iter().filter(|client| client.blocked.is_waiting()).count(),
                sum(|stats| stats.dedicated.get())
            );
        }
        if is_requested("memory") {
            text += "# Memory\r\n";
            backend.write_memory(&mut text);
            text += "\r\n";
        }
        if is_requested("persistence") {
            text += "# Persistence\r\nloading:0\r\n\r\n";
        }
        if is_requested("stats") {
            let requests = sum(|stats| stats.commands.iter().map(|command| command.requests.get()).sum());
            let errors = sum(|stats| stats.commands.iter().map(|command| command.errors.get()).sum());
            let _ = write!(
                text,
                "# Stats\r\ntotal_connections_received:{}\r\ntotal_commands_processed:{requests}\r\ntotal_error_replies:{errors}\r\n\
                 total_net_input_bytes:{}\r\ntotal_net_output_bytes:{}\r\nredirections:{}\r\nrate_limited:{}\r\n",
                sum(|stats| stats.clients_total.get()),
                sum(|stats| stats.bytes_in.get()),
                sum(|stats| stats.bytes_out.get()),
                sum(|stats| stats.redirects.get()),
                sum(|stats| stats.rate_limited.get())
            );
            backend.write_stats(&mut text);
            text += "\r\n";
        }
        if is_requested("replication") {
            text += "# Replication\r\nrole:master\r\nconnected_slaves:0\r\n\r\n";
        }
        if is_requested("cluster") {
            let _ = write!(
                text,
                "# Cluster\r\ncluster_enabled:{}\r\n\r\n",
                u8::from(view.topology.is_cluster())
            );
        }
        if is_requested("keyspace") {
            text += "# Keyspace\r\n";
            backend.write_keyspace(&mut text);
            text += "\r\n";
        }
        if is_requested("servers") {
            text += "# Servers\r\n";
            for (at, node) in view.topology.nodes.iter().enumerate() {
                let _ = write!(
                    text,
                    "server{at}:addr={},healthy={},role={}\r\n",
                    node.addr,
                    u8::from(node.is_healthy),
                    if node.replica_of.is_some() { "replica" } else { "primary" }
                );
            }
        }
        self.reply_now(record, |out| write::bulk(out, text.as_bytes()))
    }

    pub(super) fn slowlog(&self, view: &View, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        let registry = &self.pool.meter.registry;
        let pool = &view.config.name;
        let entries = || {
            let mut entries = registry.slow_entries(pool);
            entries.retain(|entry| self.may_see(&entry.request.key));
            entries
        };
        match name {
            "slowlog|len" => {
                let count = entries().len();
                self.reply_now(record, |out| write::integer(out, count as i64))
            }
            "slowlog|reset" => {
                registry.slow_reset(pool);
                self.reply_now(record, |out| write::simple(out, "OK"))
            }
            "slowlog|get" => {
                let limit = match request.args.len() {
                    2 => Some(10),
                    _ => number(request.arg(2)),
                };
                let Some(limit) = limit else {
                    return self.error("ERR value is not an integer or out of range");
                };
                let mut entries = entries();
                entries.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
                let table = &view.plan.table;
                self.reply_now(record, |out| {
                    write::array(out, entries.len());
                    for entry in &entries {
                        let command = table.commands().get(usize::from(entry.request.command));
                        write::array(out, 6);
                        write::integer(out, entry.id as i64);
                        write::integer(out, entry.seconds as i64);
                        write::integer(out, entry.request.micros as i64);
                        write::array(out, 2);
                        write::bulk(out, command.map_or("?", |command| command.name.as_str()).as_bytes());
                        write::bulk(out, &entry.request.key);
                        write::bulk(out, b"");
                        write::bulk(out, b"");
                    }
                })
            }
            _ => self.error("ERR unknown SLOWLOG subcommand: expected GET, LEN or RESET"),
        }
    }

    /// Returns true if the user may see `key`.
    fn may_see(&self, key: &[u8]) -> bool {
        self.user.as_ref().is_none_or(|user| user.may_touch(key))
    }

    /// `HOTKEYS [count]` and `HOTKEYS BIG [count]`: pairs of key and requests, or key and bytes.
    pub(super) fn hotkeys(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        let is_big = request.is(1, "big");
        let at = if is_big { 2 } else { 1 };
        let limit = match request.args.len() {
            count if count > at => number(request.arg(at)).and_then(|limit| usize::try_from(limit).ok()),
            _ => Some(10),
        };
        let Some(limit) = limit else {
            return self.error("ERR syntax error: expected HOTKEYS [BIG] [COUNT]");
        };
        let (hot, big) = self.pool.meter.registry.hot(&self.view.config.name);
        let mut ranked = if is_big { big } else { hot };
        ranked.retain(|(key, _)| self.may_see(key));
        ranked.truncate(limit);
        self.reply_now(record, |out| {
            write::array(out, 2 * ranked.len());
            for (key, value) in &ranked {
                write::bulk(out, key);
                write::integer(out, *value as i64);
            }
        })
    }

    /// Answers `CLUSTER` commands. Cluster-aware clients see one node that owns all slots.
    pub(super) fn cluster(&self, view: &Rc<View>, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        if name == "cluster|keyslot" {
            return self.reply_now(record, |out| write::integer(out, i64::from(slot(request.arg(2)))));
        }
        if !view.topology.is_cluster() {
            return self.error("ERR This instance has cluster support disabled");
        }
        let (host, port) = self.client_info.local.rsplit_once(':').unwrap_or(("", "0"));
        let host = host.trim_matches(['[', ']']);
        let port_number = port.parse().unwrap_or(0);
        match name {
            "cluster|slots" => self.reply_now(record, |out| {
                write::array(out, 1);
                write::array(out, 3);
                write::integer(out, 0);
                write::integer(out, SLOTS as i64 - 1);
                write::array(out, 3);
                write::bulk(out, host.as_bytes());
                write::integer(out, port_number);
                write::bulk(out, NODE_ID.as_bytes());
            }),
            "cluster|shards" => self.shards(host, port_number, record),
            "cluster|nodes" => {
                let line = format!(
                    "{NODE_ID} {host}:{port}@{port} myself,master - 0 0 1 connected 0-{}\n",
                    SLOTS - 1
                );
                self.reply_now(record, |out| write::bulk(out, line.as_bytes()))
            }
            "cluster|info" => {
                let text = format!(
                    "cluster_enabled:1\r\ncluster_state:ok\r\ncluster_slots_assigned:{SLOTS}\r\ncluster_slots_ok:{SLOTS}\r\n\
                     cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:1\r\ncluster_size:1\r\ncluster_current_epoch:1\r\n\
                     cluster_my_epoch:1\r\n"
                );
                self.reply_now(record, |out| write::bulk(out, text.as_bytes()))
            }
            "cluster|myid" => self.reply_now(record, |out| write::bulk(out, NODE_ID.as_bytes())),
            _ => self.error(&format!("ERR '{}' is not supported by the proxy", name.replace('|', " "))),
        }
    }

    fn shards(&self, host: &str, port: i64, record: RequestRecord) -> Flow {
        let version = self.version;
        self.reply_now(record, |out| {
            write::array(out, 1);
            write::map(out, version, 2);
            write::bulk(out, b"slots");
            write::array(out, 2);
            write::integer(out, 0);
            write::integer(out, SLOTS as i64 - 1);
            write::bulk(out, b"nodes");
            write::array(out, 1);
            write::map(out, version, 7);
            let texts = [
                ("id", NODE_ID),
                ("endpoint", host),
                ("ip", host),
                ("role", "master"),
                ("health", "online"),
            ];
            for (key, value) in texts {
                write::bulk(out, key.as_bytes());
                write::bulk(out, value.as_bytes());
            }
            write::bulk(out, b"port");
            write::integer(out, port);
            write::bulk(out, b"replication-offset");
            write::integer(out, 0);
        })
    }
}
