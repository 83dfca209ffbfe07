//! The requests of a Redis client on a Ferrite pool: its transactions, blocking commands and subscriptions.
//!
//! The session parses requests and queues them in its [`Lane`]. Between `MULTI` and `EXEC` it collects them instead, so an open
//! transaction holds nothing in the cluster.

use std::rc::Rc;

use bytes::Bytes;
use redis_model::{Protocol, Reply};

use super::{Flow, Request, Session};
use crate::command::{Command, Handling};
use crate::ferrite::{Cancel, Job, Lane, Slot, Store, SubscriptionRequest, Subscriptions, Watches, Work};
use crate::mailbox::Suppression;
use crate::memcached::scan::{Expected, Form};
use crate::meter::RequestRecord;
use crate::pool::View;
use crate::resp::write::{self, Version};

/// What an argument of a queued command or a watched key counts towards `request-max`, in addition to its bytes.
const ARG_OVERHEAD: usize = 64;

/// What a client of a Ferrite pool has in addition to the state of any Redis client.
#[derive(Default)]
pub(super) struct State {
    lane: Lane,
    multi: Option<Multi>,
    watches: Option<Rc<Watches>>,
    subscriptions: Option<Rc<Subscriptions>>,
    /// Set while later requests must wait for the last one.
    barrier: Option<Barrier>,
}

/// The commands between `MULTI` and `EXEC`.
struct Multi {
    commands: Vec<redis_model::Command>,
    bytes: usize,
    /// The database after the `SELECT` commands so far.
    db: u32,
    /// A request was rejected, so `EXEC` will fail.
    has_failed: bool,
}

enum Barrier {
    Blocking {
        _cancel: Cancel,
    },
    /// The reply changes which commands are allowed.
    Subscription,
    /// An `EXEC` that selects this database if it commits.
    Select(u32),
}

impl State {
    pub fn is_in_multi(&self) -> bool {
        self.multi.is_some()
    }

    pub fn is_subscribed(&self) -> bool {
        self.subscriptions
            .as_ref()
            .is_some_and(|subscriptions| subscriptions.is_active())
    }

    pub fn has_barrier(&self) -> bool {
        self.barrier.is_some()
    }

    /// Returns true if `request` need not wait for the barrier. Publishers wait only for the subscriptions that have been parsed,
    /// so those must not stay in the socket behind each other, or behind a library's health check.
    pub fn passes_barrier(&self, request: Request<'_>) -> bool {
        const CHANGES: [&str; 6] = [
            "subscribe",
            "psubscribe",
            "ssubscribe",
            "unsubscribe",
            "punsubscribe",
            "sunsubscribe",
        ];
        matches!(self.barrier, Some(Barrier::Subscription))
            && (CHANGES.iter().any(|name| request.is(0, name)) || (request.is(0, "ping") && request.args.len() <= 2))
    }

    pub fn is_blocking(&self) -> bool {
        matches!(self.barrier, Some(Barrier::Blocking { .. }))
    }

    /// Ends the wait of a blocking command. Its reply still arrives.
    pub fn cancel_blocking(&mut self) {
        self.barrier.take_if(|barrier| matches!(barrier, Barrier::Blocking { .. }));
    }

    /// Makes an open transaction fail at `EXEC`.
    pub fn fail_multi(&mut self) {
        if let Some(multi) = &mut self.multi {
            (multi.has_failed, multi.commands) = (true, Vec::new());
        }
    }

    /// Discards everything but the queued requests.
    pub fn reset(&mut self) {
        (self.multi, self.watches, self.subscriptions, self.barrier) = (None, None, None, None);
    }
}

impl Session {
    pub(super) fn dispatch_ferrite(
        &mut self,
        view: &Rc<View>,
        store: &Rc<Store>,
        request: Request<'_>,
        command: &Command,
        record: RequestRecord,
    ) -> Flow {
        let name = command.name.as_str();
        let is_in_multi = self.ferrite.is_in_multi();
        match command.handling {
            Handling::Txn if !(is_in_multi && name == "unwatch") => self.control_txn(store, request, name, record),
            Handling::Local if name == "ping" && self.ferrite.has_barrier() => {
                let subscriptions = Rc::clone(self.ferrite.subscriptions.get_or_insert_default());
                self.enqueue(
                    store,
                    Work::Ping(subscriptions, copy_each(request).pop(), self.protocol()),
                    record,
                )
            }
            Handling::Local if !(is_in_multi && matches!(name, "ping" | "echo" | "time" | "select")) => {
                self.local(view, request, command, record)
            }
            Handling::PubSub if is_in_multi => self.reject_in_multi("ERR Command not allowed inside a transaction"),
            Handling::PubSub => {
                let subscriptions = Rc::clone(self.ferrite.subscriptions.get_or_insert_default());
                let change = SubscriptionRequest::new(name, copy_each(request), self.version, store.backend.pending.ticket());
                self.ferrite.barrier = Some(Barrier::Subscription);
                // As in Redis, `CLIENT REPLY` does not suppress the confirmations.
                let suppression = self.mailbox.suppression();
                self.mailbox.suppress(Suppression::None);
                self.enqueue(store, Work::Subscribe(subscriptions, change), record);
                if suppression == Suppression::All {
                    self.mailbox.suppress(suppression);
                }
                Flow::Done
            }
            _ if !view.config.admin && matches!(name, "flushdb" | "flushall" | "swapdb") => {
                self.fail_txn();
                self.reject_without_admin(command)
            }
            Handling::FanFirst | Handling::Reject
                if !is_in_multi && matches!(name, "config|get" | "config|set" | "role" | "wait") =>
            {
                self.server_command(store, request, name, record)
            }
            _ => self.data_command(store, request, command, record),
        }
    }

    fn data_command(&mut self, store: &Rc<Store>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        let db = self.ferrite.multi.as_ref().map_or(self.db, |multi| multi.db);
        if db >= u32::from(redis_model::DATABASES) {
            // The client selected it before a reload made this a Ferrite pool.
            return self.reject_in_multi("ERR DB index is out of range");
        }
        let bytes = Bytes::copy_from_slice(request.bytes);
        let args = request.args.iter().map(|arg| bytes.slice_ref(arg.of(&bytes)));
        let mut parsed = match redis_model::Command::parse(args.collect(), db as u8, self.protocol()) {
            Ok(parsed) => parsed,
            Err(Reply::Error(text)) if !text.starts_with(b"ERR unknown command") => {
                return self.reject_in_multi(&String::from_utf8_lossy(&text));
            }
            Err(_) => return self.reject_in_multi(&format!("ERR command '{}' is not supported on a Ferrite pool", command.name)),
        };
        if let Some(scripts) = self.user.as_ref().and_then(|user| user.scripts.as_ref()) {
            parsed.restrict(&scripts.permissions);
        }
        if self.ferrite.is_in_multi() {
            return self.queue_in_multi(parsed, request, record);
        }
        let work = if parsed.may_block() {
            let wait = self.client_info.blocked.begin();
            self.ferrite.barrier = Some(Barrier::Blocking {
                _cancel: Cancel::of(&wait),
            });
            Work::Block { command: parsed, wait }
        } else {
            Work::Command(parsed)
        };
        self.enqueue(store, work, record);
        self.invalidate_read(request, command);
        Flow::Done
    }

    fn queue_in_multi(&mut self, command: redis_model::Command, request: Request<'_>, record: RequestRecord) -> Flow {
        let (limit, databases) = (self.view.config.request_max, self.databases());
        let multi = self.ferrite.multi.as_mut().expect("the caller has checked");
        multi.bytes += size_of_request(request);
        if multi.bytes > limit.as_usize() {
            return self.reject_in_multi(&format!("ERR the transaction is larger than request-max = {limit}"));
        }
        if command.spec().name == "select"
            && let Some(db @ 0..) = redis_model::parse_integer(request.arg(1))
            && db < redis_model::DATABASES.into()
        {
            if db >= databases.into() {
                return self.reject_in_multi("ERR DB index is out of range");
            }
            multi.db = db as u32;
        }
        if !multi.has_failed {
            multi.commands.push(command);
        }
        self.reply_now(record, |out| write::simple(out, "QUEUED"))
    }

    /// Replies with an error, which also fails an open transaction.
    fn reject_in_multi(&mut self, text: &str) -> Flow {
        self.fail_txn();
        self.error(text)
    }

    /// Handles `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
    fn control_txn(&mut self, store: &Rc<Store>, request: Request<'_>, name: &str, record: RequestRecord) -> Flow {
        match (name, self.ferrite.is_in_multi()) {
            ("multi", true) => return self.error("ERR MULTI calls can not be nested"),
            ("watch", true) => return self.error("ERR WATCH inside MULTI is not allowed"),
            ("exec", false) => return self.error("ERR EXEC without MULTI"),
            ("discard", false) => return self.error("ERR DISCARD without MULTI"),
            ("watch", false) => return self.watch_keys(store, request, record),
            ("exec", true) => return self.exec_multi(store, record),
            ("multi", false) => {
                self.ferrite.multi = Some(Multi {
                    commands: Vec::new(),
                    bytes: 0,
                    db: self.db,
                    has_failed: false,
                });
            }
            _ => (self.ferrite.multi, self.ferrite.watches) = (None, None),
        }
        self.reply_now(record, |out| write::simple(out, "OK"))
    }

    fn watch_keys(&mut self, store: &Rc<Store>, request: Request<'_>, record: RequestRecord) -> Flow {
        let watches = Rc::clone(self.ferrite.watches.get_or_insert_default());
        watches.expect();
        watches.bytes.set(watches.bytes.get() + size_of_request(request));
        let limit = self.view.config.request_max;
        if watches.bytes.get() > limit.as_usize() {
            return self.error(&format!("ERR the watched keys are larger than request-max = {limit}"));
        }
        let Ok(db @ ..redis_model::DATABASES) = u8::try_from(self.db) else {
            return self.error("ERR DB index is out of range");
        };
        let work = Work::Watch {
            db,
            keys: copy_each(request),
            into: watches,
        };
        self.enqueue(store, work, record)
    }

    fn exec_multi(&mut self, store: &Rc<Store>, record: RequestRecord) -> Flow {
        let watches = self.ferrite.watches.take();
        let Some(multi) = self.ferrite.multi.take().filter(|multi| !multi.has_failed) else {
            return self.error("EXECABORT Transaction discarded because of previous errors.");
        };
        if multi.db != self.db {
            self.ferrite.barrier = Some(Barrier::Select(multi.db));
        }
        let work = Work::Exec {
            commands: multi.commands,
            watches,
            protocol: self.protocol(),
        };
        self.enqueue(store, work, record);
        self.invalidate_transaction();
        Flow::Done
    }

    pub(super) fn enqueue(&self, store: &Rc<Store>, work: Work, record: RequestRecord) -> Flow {
        let form = if matches!(work, Work::Exec { .. }) {
            Form::Exec
        } else {
            Form::Resp
        };
        let slot = Slot {
            number: self.mailbox.expect(record),
            expected: Expected {
                form,
                ..Expected::default()
            },
        };
        self.ferrite.lane.push(&self.mailbox, Job::new(store, work, slot));
        Flow::Done
    }

    /// Lifts the barrier if the request that set it has been answered.
    pub(super) fn lift_barrier(&mut self) {
        if self.ferrite.barrier.is_none() || self.mailbox.waiting() > 0 {
            return;
        }
        if let Some(Barrier::Select(db)) = self.ferrite.barrier.take()
            && self.mailbox.has_committed.take()
        {
            self.db = db;
            self.update_client_info();
        }
    }

    /// Disconnects the client if it has state that is tied to the backend which a reload has replaced.
    pub(super) fn on_new_store(&mut self, new: &View) {
        let (old, new) = (self.view.store.as_ref(), new.store.as_ref());
        if old.map(Rc::as_ptr) == new.map(Rc::as_ptr) {
            return;
        }
        let state = &mut self.ferrite;
        let is_waiting = state.is_subscribed() || (state.barrier.is_some() && self.mailbox.waiting() > 0);
        // Between two Ferrite backends, a transaction can go on: its commands have not run, and its watches fail.
        let has_txn = state.multi.is_some() || state.watches.is_some();
        if is_waiting || (new.is_none() && has_txn) || (old.is_none() && self.has_dedicated_state()) {
            self.mailbox.finish();
        } else {
            self.ferrite.subscriptions = None;
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        match self.version {
            Version::Resp2 => Protocol::Resp2,
            Version::Resp3 => Protocol::Resp3,
        }
    }
}

/// Copies the arguments after the name separately, because they are kept for long.
fn copy_each(request: Request<'_>) -> Vec<Bytes> {
    (1..request.args.len())
        .map(|at| Bytes::copy_from_slice(request.arg(at)))
        .collect()
}

fn size_of_request(request: Request<'_>) -> usize {
    request.bytes.len() + request.args.len() * ARG_OVERHEAD
}
