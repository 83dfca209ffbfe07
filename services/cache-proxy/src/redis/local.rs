//! The commands that the proxy answers itself, such as `AUTH`, `HELLO`, `CLIENT` and `COMMAND`.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};

use tokio::task::JoinSet;

use super::{Flow, Request, Session};
use crate::command::{Command, Handling, Table};
use crate::conn::Pending;
use crate::mailbox::Suppression;
use crate::meter::RequestRecord;
use crate::pool::View;
use crate::resp::number;
use crate::resp::write::{self, Version};
use crate::topology::NodeInfo;

/// The longest name of a client or library.
const NAME_MAX: usize = 128;

impl Session {
    pub(super) fn local(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        let name = command.name.as_str();
        if self.txn.is_open() && matches!(name, "ping" | "echo" | "time") {
            return self.queue_anywhere(view, request, record);
        }
        if self.is_in_txn() && !matches!(name, "quit" | "reset") {
            self.fail_txn();
            return self.error(&format!(
                "ERR command '{name}' is not allowed in a transaction through the proxy"
            ));
        }
        match name.split('|').next().unwrap_or_default() {
            "ping" => self.ping(request, record),
            "echo" => self.reply_now(record, |out| write::bulk(out, request.arg(1))),
            "quit" => {
                self.reply_now(record, |out| write::simple(out, "OK"));
                Flow::Close
            }
            "reset" => self.reset(record),
            "select" => self.select(view, request, record),
            "auth" => self.auth(request, record),
            "hello" => self.hello(view, request, record),
            "client" => self.client(request, name, record),
            "command" => self.command(view, request, name, record),
            "time" => self.time(view, record),
            "readonly" | "readwrite" | "asking" => self.reply_now(record, |out| write::simple(out, "OK")),
            "lolwut" => self.reply_now(record, |out| write::bulk(out, b"Ferrite cache proxy\n")),
            "cluster" => self.cluster(view, request, name, record),
            "info" => self.info(view, request, record),
            "slowlog" => self.slowlog(view, request, name, record),
            "hotkeys" => self.hotkeys(request, record),
            _ => self.error(&format!("ERR command '{name}' is not supported by the proxy")),
        }
    }

    pub(super) fn reply_now(&self, record: RequestRecord, reply: impl FnOnce(&mut Vec<u8>)) -> Flow {
        self.mailbox.reply_now(record, reply);
        Flow::Done
    }

    fn ping(&mut self, request: Request<'_>, record: RequestRecord) -> Flow {
        if request.args.len() > 2 {
            return self.error("ERR wrong number of arguments for 'ping' command");
        }
        if self.version == Version::Resp2 && self.is_subscribed() {
            return self.reply_now(record, |out| {
                write::array(out, 2);
                write::bulk(out, b"pong");
                write::bulk(out, request.arg(1));
            });
        }
        self.reply_now(record, |out| match request.args.len() {
            1 => write::simple(out, "PONG"),
            _ => write::bulk(out, request.arg(1)),
        })
    }

    fn reset(&mut self, record: RequestRecord) -> Flow {
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        self.close_dedicated();
        self.version = Version::Resp2;
        self.db = self.view.config.database;
        self.user = self.default_user();
        self.client_info.attributes.lock().name.clear();
        self.update_client_info();
        self.mailbox.suppress(Suppression::None);
        self.reply_now(record, |out| write::simple(out, "RESET"))
    }

    fn select(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        let Some(db) = redis_model::parse_integer(request.arg(1)) else {
            return self.error("ERR value is not an integer or out of range");
        };
        match u32::try_from(db) {
            Ok(db) if db < self.databases() => {
                if self.is_watching() {
                    return self.error("ERR SELECT is not supported while keys are watched");
                }
                if db != self.db && self.mailbox.waiting() > 0 && view.store.is_none() {
                    // The other database uses another connection, so wait for the outstanding replies first.
                    return Flow::Wait;
                }
                let is_changed = std::mem::replace(&mut self.db, db) != db;
                self.update_client_info();
                if is_changed && let Some(options) = self.tracker.as_ref().map(|tracker| tracker.options.clone()) {
                    return self.restart_tracking(Some(options), record);
                }
                self.reply_now(record, |out| write::simple(out, "OK"))
            }
            _ => self.error("ERR DB index is out of range"),
        }
    }

    /// Returns the number of databases that `SELECT` accepts.
    pub(super) fn databases(&self) -> u32 {
        let configured = self.view.config.databases;
        match &self.view.store {
            Some(store) if store.backend.is_raw() => 1,
            Some(_) => configured.min(redis_model::DATABASES.into()),
            None if self.view.topology.is_cluster() => 1,
            None => configured,
        }
    }

    pub(super) fn is_watching(&self) -> bool {
        matches!(self.txn, super::Txn::Watching { .. })
    }

    fn auth(&mut self, request: Request<'_>, record: RequestRecord) -> Flow {
        let (user, password) = match request.args.len() {
            2 => (&b"default"[..], request.arg(1)),
            3 => (request.arg(1), request.arg(2)),
            _ => return self.error("ERR syntax error"),
        };
        match self.log_in(user, password) {
            Poll::Ready(Ok(())) => self.reply_now(record, |out| write::simple(out, "OK")),
            Poll::Ready(Err(text)) => self.error(text),
            Poll::Pending => Flow::Wait,
        }
    }

    /// Checks a password. On `Pending`, the same request must be retried before any other.
    fn log_in(&mut self, name: &[u8], password: &[u8]) -> Poll<Result<(), &'static str>> {
        let users = &self.view.plan.users;
        if users.is_empty() {
            return Poll::Ready(Err(
                "ERR AUTH called without any user configured for this pool. Are you sure your configuration is correct?",
            ));
        }
        if let Some(user) = users.iter().find(|user| user.name.as_bytes() == name) {
            let login = self.login.get_or_insert_with(|| {
                let mut login = JoinSet::new();
                login.spawn(Arc::clone(user).accepts(password.to_vec()));
                login
            });
            let checked = ready!(self.mailbox.signal().poll(pin!(login.join_next())));
            if matches!(checked, Some(Ok(true))) {
                self.user = Some(Arc::clone(user));
                self.update_client_info();
                return Poll::Ready(Ok(()));
            }
        }
        tracing::info!(client = self.client_info.id, addr = %self.client_info.addr, "authentication failed");
        Poll::Ready(Err("WRONGPASS invalid username-password pair or user is disabled."))
    }

    /// Returns true if the next request waits for a password check, the servers' version, or subscription confirmations.
    pub(crate) fn is_held(&self) -> bool {
        self.login.is_some() || self.awaits_backend || self.is_unconfirmed()
    }

    fn hello(&mut self, view: &View, request: Request<'_>, record: RequestRecord) -> Flow {
        let Some(backend) = self.backend_report(view) else {
            return Flow::Wait;
        };
        let mut version = self.version;
        let mut at = 1;
        if request.args.len() > 1 {
            version = match number(request.arg(1)) {
                Some(2) => Version::Resp2,
                Some(3) if backend.has_resp3() => Version::Resp3,
                Some(_) => return self.error("NOPROTO unsupported protocol version"),
                None => return self.error("ERR Protocol version is not an integer or out of range"),
            };
            at = 2;
        }
        let (mut name, mut login) = (None, None);
        while at < request.args.len() {
            if request.is(at, "AUTH") && at + 2 < request.args.len() {
                login = Some((request.arg(at + 1), request.arg(at + 2)));
                at += 3;
            } else if request.is(at, "SETNAME") && at + 1 < request.args.len() {
                name = Some(request.arg(at + 1));
                at += 2;
            } else {
                return self.error("ERR Syntax error in HELLO");
            }
        }
        if version != self.version {
            if self.is_watching() || self.is_subscribed() || self.tracker.is_some() {
                return self.error("ERR HELLO cannot change the protocol during WATCH, CLIENT TRACKING or a subscription");
            }
            if self.mailbox.waiting() > 0 {
                return Flow::Wait;
            }
        }
        if let Some((user, password)) = login {
            match self.log_in(user, password) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(text)) => return self.error(text),
                Poll::Pending => return Flow::Wait,
            }
        }
        if self.needs_auth() {
            return self.error(
                "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option \
                 can be used to authenticate the client and select the RESP protocol version at the same time",
            );
        }
        if let Some(name) = name
            && let Err(text) = self.set_name(name)
        {
            return self.error(text);
        }
        self.version = version;
        self.update_client_info();
        let mode = if view.topology.is_cluster() { "cluster" } else { "standalone" };
        let id = self.client_info.id as i64;
        self.reply_now(record, |out| {
            write::map(out, version, 7);
            for (key, value) in [("server", "redis"), ("version", &backend.version())] {
                write::bulk(out, key.as_bytes());
                write::bulk(out, value.as_bytes());
            }
            write::bulk(out, b"proto");
            write::integer(out, if version == Version::Resp3 { 3 } else { 2 });
            write::bulk(out, b"id");
            write::integer(out, id);
            for (key, value) in [("mode", mode), ("role", "master")] {
                write::bulk(out, key.as_bytes());
                write::bulk(out, value.as_bytes());
            }
            write::bulk(out, b"modules");
            write::array(out, 0);
        })
    }

    fn set_name(&self, name: &[u8]) -> Result<(), &'static str> {
        self.client_info.attributes.lock().name =
            printable(name).ok_or("ERR Client names cannot contain spaces, newlines or special characters.")?;
        Ok(())
    }

    fn client(&mut self, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        match name {
            "client|id" => self.reply_now(record, |out| write::integer(out, self.client_info.id as i64)),
            "client|getname" => {
                let name = self.client_info.attributes.lock().name.clone();
                let version = self.version;
                self.reply_now(record, |out| {
                    if name.is_empty() {
                        write::null(out, version)
                    } else {
                        write::bulk(out, name.as_bytes())
                    }
                })
            }
            "client|setname" => match self.set_name(request.arg(2)) {
                Ok(()) => self.reply_now(record, |out| write::simple(out, "OK")),
                Err(text) => self.error(text),
            },
            "client|setinfo" => self.set_info(request, record),
            "client|info" => {
                let line = super::info::client_line(&self.client_info);
                self.reply_now(record, |out| write::bulk(out, line.as_bytes()))
            }
            "client|list" => self.list_clients(request, record),
            "client|kill" => self.kill(request, record),
            "client|unblock" if self.view.store.is_some() => self.unblock(request, record),
            "client|no-evict" | "client|no-touch" => self.reply_now(record, |out| write::simple(out, "OK")),
            "client|getredir" => self.reply_now(record, |out| write::integer(out, self.tracking_redirect())),
            "client|reply" => self.reply_mode(request, record),
            "client|tracking" => self.tracking(request, record),
            "client|caching" => self.caching(request, record),
            "client|trackinginfo" => self.tracking_info(record),
            _ => self.error(&format!("ERR '{}' is not supported by the proxy", name.replace('|', " "))),
        }
    }

    /// Handles `CLIENT REPLY ON|OFF|SKIP`. Only `ON` gets a reply.
    fn reply_mode(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        match () {
            () if request.is(2, "on") => {
                self.mailbox.suppress(Suppression::None);
                return self.reply_now(record, |out| write::simple(out, "OK"));
            }
            () if request.is(2, "off") => self.mailbox.suppress(Suppression::All),
            () if request.is(2, "skip") => {
                if self.mailbox.suppression() == Suppression::None {
                    self.mailbox.suppress(Suppression::Next);
                }
            }
            () => return self.error("ERR syntax error"),
        }
        Flow::Done
    }

    fn set_info(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        let Some(value) = printable(request.arg(3)) else {
            return self.error("ERR the value cannot contain spaces, newlines or special characters.");
        };
        let mut attributes = self.client_info.attributes.lock();
        match () {
            () if request.is(2, "lib-name") => attributes.library = value,
            () if request.is(2, "lib-ver") => attributes.version = value,
            () => {
                drop(attributes);
                return self.error("ERR Unrecognized option");
            }
        }
        drop(attributes);
        self.reply_now(record, |out| write::simple(out, "OK"))
    }

    fn time(&self, view: &View, record: RequestRecord) -> Flow {
        let backend = view.plan.ferrite.as_ref();
        let now = backend.map_or_else(base::WallTime::now, |backend| base::WallTime(backend.now_ms()));
        self.reply_now(record, |out| {
            write::array(out, 2);
            write::bulk(out, now.seconds().to_string().as_bytes());
            write::bulk(out, (now.0 % 1000 * 1000).to_string().as_bytes());
        })
    }

    fn command(&self, view: &View, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        let table = &view.plan.table;
        let version = self.version;
        let all = || table.commands().iter().filter(|command| !command.name.contains('|'));
        match name {
            "command" => self.reply_now(record, |out| {
                write::array(out, all().count());
                all().for_each(|command| write_command_info(out, table, command));
            }),
            "command|count" => self.reply_now(record, |out| write::integer(out, all().count() as i64)),
            "command|list" if request.args.len() > 2 => self.error("ERR COMMAND LIST takes no filter through the proxy"),
            "command|list" => self.reply_now(record, |out| {
                write::array(out, all().count());
                all().for_each(|command| write::bulk(out, command.name.as_bytes()));
            }),
            "command|info" => self.command_info(table, request, record),
            "command|getkeys" => self.command_getkeys(table, request, record),
            // The proxy does not include the text of the Redis manual.
            "command|docs" => self.reply_now(record, |out| write::map(out, version, 0)),
            _ => self.error(&format!("ERR '{}' is not supported by the proxy", name.replace('|', " "))),
        }
    }

    /// Handles `COMMAND INFO`. A short name has a long reply and can be repeated, so the reply is limited to the size of the
    /// table.
    fn command_info(&self, table: &Table, request: Request<'_>, record: RequestRecord) -> Flow {
        let entries_max = table.commands().len();
        let asked: Vec<Option<&Command>> = (2..request.args.len())
            .take(entries_max + 1)
            .map(|at| {
                table
                    .named(&String::from_utf8_lossy(request.arg(at)))
                    .map(|(_, command)| command)
            })
            .collect();
        let subcommands: usize = asked.iter().flatten().map(|command| table.subcommands(command).len()).sum();
        if asked.len() + subcommands > entries_max {
            return self.error(&format!(
                "ERR COMMAND INFO returns at most {entries_max} commands and subcommands at once"
            ));
        }
        self.reply_now(record, |out| {
            write::array(out, asked.len());
            for command in asked {
                match command {
                    Some(command) => write_command_info(out, table, command),
                    None => write::null(out, self.version),
                }
            }
        })
    }

    /// Handles `COMMAND GETKEYS`, which returns the keys of the request in its arguments.
    fn command_getkeys(&self, table: &Table, request: Request<'_>, record: RequestRecord) -> Flow {
        let asked = Request {
            args: request.args.get(2..).unwrap_or_default(),
            ..request
        };
        let Some((_, command)) = table.find(asked.bytes, asked.args) else {
            return self.error("ERR Invalid command specified");
        };
        if !command.accepts_arg_count(asked.args.len()) {
            return self.error("ERR Invalid number of arguments specified for command");
        }
        let mut keys = Vec::new();
        match command.keys(asked.bytes, asked.args, &mut keys) {
            Err(_) => self.error("ERR Invalid arguments specified for command"),
            Ok(()) if keys.is_empty() => self.error("ERR The command has no key arguments"),
            Ok(()) => self.reply_now(record, |out| {
                write::array(out, keys.len());
                keys.iter().for_each(|at| write::bulk(out, asked.arg(*at as usize)));
            }),
        }
    }

    /// Sends a request to every primary; the reply is joined as `kind` says.
    pub(super) fn fan_out(&self, view: &View, request: &[u8], kind: crate::join::JoinKind, record: RequestRecord) -> Flow {
        self.fan_out_to(view, |node| node.replica_of.is_none(), request, kind, record)
    }

    /// Like [`Session::fan_out`], for the servers that match `is_target`.
    pub(super) fn fan_out_to(
        &self,
        view: &View,
        is_target: impl Fn(&NodeInfo) -> bool,
        request: &[u8],
        kind: crate::join::JoinKind,
        record: RequestRecord,
    ) -> Flow {
        let all = view.topology.nodes.iter().zip(&view.nodes);
        let nodes: Vec<_> = all.filter(|(info, _)| is_target(info)).map(|(_, node)| node).collect();
        if nodes.is_empty() {
            return self.error("ERR no server is available");
        }
        let join = crate::join::Join::new(kind, nodes.len() as u16);
        let number = self.mailbox.expect_join(join, record);
        for (part, node) in nodes.into_iter().enumerate() {
            let pending = Pending::new(Some(&self.mailbox), number, part as u16);
            self.pool.send(Some(node), self.settings(), self.mailbox.id, request, pending);
        }
        Flow::Done
    }
}

/// Writes a command's `COMMAND` entry, with the ten fields of Redis 7. Cluster-aware clients use it to find keys.
fn write_command_info(out: &mut Vec<u8>, table: &Table, command: &Command) {
    let ((first, last, step), has_others) = command.key_range();
    write::array(out, 10);
    write::bulk(out, command.name.as_bytes());
    write::integer(out, command.arity);
    let flags = [
        ("write", command.is_write),
        ("readonly", command.is_readonly()),
        ("blocking", command.handling == Handling::Block),
        ("pubsub", command.is_in_group("pubsub")),
        ("movablekeys", has_others),
    ];
    let flags: Vec<_> = flags.iter().filter(|(_, has)| *has).collect();
    write::array(out, flags.len());
    flags.iter().for_each(|(flag, _)| write::simple(out, flag));
    [first, last, step].iter().for_each(|number| write::integer(out, *number));
    let groups: Vec<_> = command.groups.split(',').filter(|group| *group != "-").collect();
    write::array(out, groups.len());
    groups.iter().for_each(|group| write::simple(out, &format!("@{group}")));
    // The tips and key specs are empty. Clients can use `COMMAND GETKEYS` instead.
    write::array(out, 0);
    write::array(out, 0);
    let subcommands = table.subcommands(command);
    write::array(out, subcommands.len());
    subcommands.iter().for_each(|command| write_command_info(out, table, command));
}

fn printable(text: &[u8]) -> Option<String> {
    let is_plain = text.len() <= NAME_MAX && text.iter().all(|byte| (b'!'..=b'~').contains(byte));
    is_plain.then(|| String::from_utf8_lossy(text).into_owned())
}
