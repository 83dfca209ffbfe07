//! The session of a Redis client: its user, its state, and the routing of its requests.

mod admin;
mod clients;
mod dedicated;
pub(crate) mod fast;
mod ferrite;
mod indirect;
mod info;
mod invalidation;
mod local;
mod pubsub;
pub mod retry;
mod settings;
pub mod split;
mod tracking;

use std::rc::Rc;
use std::sync::Arc;

use tokio::task::JoinSet;

use crate::command::{Command, Handling};
use crate::config::ReadPolicy;
use crate::conn::{Conn, ConnSettings, Pending};
use crate::join::JoinKind;
use crate::mailbox::Mailbox;
use crate::meter::RequestRecord;
use crate::net::Step;
use crate::pool::{Pool, View};
use crate::registry::{ClientInfo, Wait};
use crate::resp::request::{Arg, Found, Limits, RequestParser};
use crate::resp::write::{self, Version};
use crate::resp::{Malformed, inline};
use crate::ring::Distribution;
use crate::session::{End, is_http};
use crate::subscriber::Subscriber;
use crate::topology::NodeInfo;
use crate::tracker::{Mode, Tracker};
use crate::users::User;

pub(crate) use admin::deliver_scan;
use dedicated::Txn;

/// The request limits before authentication, as in Redis.
const UNAUTHENTICATED_LIMITS: Limits = Limits {
    args: 10,
    bytes: 16 * 1024,
};
/// The size of an empty argument. The size limit of a request therefore also limits its number of arguments.
const ARG_BYTES_MIN: usize = b"$0\r\n\r\n".len();

/// The outcome of handling a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// It was answered or forwarded.
    Done,
    /// It must be retried once all earlier requests are answered.
    Wait,
    /// It was answered, and nothing more is read.
    Close,
}

/// The state of a Redis client.
pub struct Session {
    pool: Rc<Pool>,
    view: Rc<View>,
    client_info: Arc<ClientInfo>,
    pub(crate) mailbox: Rc<Mailbox>,
    parser: RequestParser,
    /// The cached result of [`Session::has_fast_path`].
    is_fast: bool,
    /// The argument indexes of the current request's keys.
    pub(crate) keys: Vec<u32>,
    pub(crate) version: Version,
    db: u32,
    user: Option<Arc<User>>,
    /// The password check of the current request, which is dropped with that request. It is a separate task: if only this session
    /// polled it, a client that stops reading would block the checks of other clients.
    login: Option<JoinSet<bool>>,
    /// The current request already counted towards the rate limit, and must not count again when it is retried.
    is_counted: bool,
    /// The request at the front waits until the servers have been asked for their version.
    awaits_backend: bool,
    txn: Txn,
    /// A cluster's slots changed, or a retry started, while requests were in flight. Later requests wait, so that they do not
    /// overtake those that are sent again.
    is_settling: bool,
    /// The connection of a blocking request in flight.
    blocking: Option<Rc<Conn>>,
    /// Held while that request is a blocking command, so that `INFO` counts it.
    wait: Option<Arc<Wait>>,
    /// The requests of a transaction whose `EXEC` is in flight, kept for the mirror pool.
    committing: Vec<u8>,
    /// The client's subscriptions or `MONITOR`.
    subscriber: Option<Rc<Subscriber>>,
    /// Set while the client has `CLIENT TRACKING` on.
    tracker: Option<Rc<Tracker>>,
    ferrite: ferrite::State,
}

/// A request with its arguments.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub bytes: &'a [u8],
    pub args: &'a [Arg],
}

impl<'a> Request<'a> {
    /// Returns an argument, or an empty slice if it is missing.
    pub fn arg(&self, at: usize) -> &'a [u8] {
        self.args.get(at).map_or(&[], |arg| arg.of(self.bytes))
    }

    /// Returns true if the argument equals `word`, ignoring case.
    pub fn is(&self, at: usize, word: &str) -> bool {
        self.arg(at).eq_ignore_ascii_case(word.as_bytes())
    }
}

impl Session {
    /// Creates the session of a new client.
    pub fn new(pool: &Rc<Pool>, client_info: &Arc<ClientInfo>, mailbox: &Rc<Mailbox>) -> Session {
        let view = pool.view();
        let mut session = Session {
            pool: Rc::clone(pool),
            user: None,
            db: view.config.database,
            view,
            client_info: Arc::clone(client_info),
            mailbox: Rc::clone(mailbox),
            parser: RequestParser::default(),
            is_fast: false,
            keys: Vec::new(),
            version: Version::Resp2,
            login: None,
            is_counted: false,
            awaits_backend: false,
            txn: Txn::None,
            is_settling: false,
            blocking: None,
            wait: None,
            committing: Vec::new(),
            subscriber: None,
            tracker: None,
            ferrite: ferrite::State::default(),
        };
        session.user = session.default_user();
        session.update_client_info();
        session
    }

    /// Returns the user of a client that has not authenticated: `default`, if it has no password.
    fn default_user(&self) -> Option<Arc<User>> {
        let users = &self.view.plan.users;
        let plain = users.iter().find(|user| user.name == "default" && !user.has_secret());
        plain.cloned()
    }

    /// Returns true if the client must authenticate first.
    fn needs_auth(&self) -> bool {
        self.user.is_none() && !self.view.plan.users.is_empty()
    }

    /// The size of the client's request buffer, which is small until it has authenticated.
    pub fn buffer_max(&self, configured: usize) -> usize {
        if self.needs_auth() {
            UNAUTHENTICATED_LIMITS.bytes
        } else {
            configured
        }
    }

    /// Picks up a new plan, which may have different users. Called at the start of each poll.
    pub fn refresh_view(&mut self) {
        let view = self.pool.view();
        if !Rc::ptr_eq(&view, &self.view) {
            if !Arc::ptr_eq(&view.plan.users, &self.view.plan.users) {
                self.login = None;
            }
            self.is_settling |= view.topology.is_cluster() && !Arc::ptr_eq(&view.topology, &self.view.topology);
            if let Some(subscriber) = &self.subscriber {
                subscriber.on_new_view(&self.view, &view);
            }
            if let Some(tracker) = &self.tracker {
                tracker.on_new_view(&self.view, &view);
            }
            self.on_new_store(&view);
            self.view = view;
            self.find_user();
        }
        if self.blocking.is_some() && self.mailbox.waiting() == 0 {
            self.end_blocking();
        }
        if self.mailbox.is_finishing() {
            // The command may be committing a pop, so the client must still get its reply.
            self.ferrite.cancel_blocking();
        }
        if self.client_info.invalidations.is_pending() {
            self.write_redirected();
        }
        self.is_fast = self.has_fast_path();
    }

    /// Looks up the client's user in a new plan. A client that gets messages or broadcast invalidations is disconnected if its
    /// permissions changed.
    fn find_user(&mut self) {
        let users = &self.view.plan.users;
        let user = match &self.user {
            Some(user) => users.iter().find(|known| known.name == user.name).cloned(),
            None => self.default_user(),
        };
        let is_same = match (&self.user, &user) {
            (Some(old), Some(new)) => old.has_same_permissions(new),
            (None, None) => users.is_empty(),
            _ => false,
        };
        let is_broadcast = |tracker: &Rc<Tracker>| tracker.options.mode == Mode::Broadcast;
        if !is_same && (self.is_subscribed() || self.tracker.as_ref().is_some_and(is_broadcast)) {
            self.mailbox.abort();
        }
        self.user = user;
    }

    /// Parses and handles up to `requests_max` requests at the start of `bytes`.
    pub fn step(&mut self, bytes: &[u8], requests_max: usize) -> Result<Step, End> {
        if self.is_fast && self.parser.is_between() {
            let sent = self.send_fast(bytes, requests_max);
            if sent > 0 {
                return Ok(Step::Consumed(sent));
            }
        }
        let limits = if self.needs_auth() {
            UNAUTHENTICATED_LIMITS
        } else {
            limits(self.view.config.request_max.as_usize())
        };
        let found = match self.parser.parse(bytes, limits) {
            Ok(found) => found,
            Err(error) => return Err(self.reject(error)),
        };
        match found {
            Found::More { needed } => Ok(Step::More(needed)),
            Found::Request(len) => self.handle(bytes.get(..len).unwrap_or_default(), len),
            Found::Inline(len) => {
                let line = bytes.get(..len).unwrap_or_default();
                let request = inline::to_request(line).map_err(|error| self.reject(error))?;
                if request.is_empty() {
                    return Ok(Step::Consumed(len));
                }
                match self.parser.parse(&request, limits) {
                    Ok(Found::Request(_)) => self.handle(&request, len),
                    _ => Err(self.reject(Malformed::Large)),
                }
            }
        }
    }

    fn reject(&self, error: Malformed) -> End {
        self.mailbox.reply_now(self.record(), |out| {
            write::error(out, &format!("ERR Protocol error: {error}"))
        });
        End::Malformed
    }

    fn handle(&mut self, bytes: &[u8], len: usize) -> Result<Step, End> {
        let args = self.parser.take_args();
        let flow = match args.as_slice() {
            [] => Flow::Done,
            args => self.request(Request { bytes, args }),
        };
        if flow != Flow::Wait && !args.is_empty() {
            self.end_caching(Request { bytes, args: &args });
        }
        self.parser.restore_args(args);
        self.is_fast = self.has_fast_path();
        if flow != Flow::Wait {
            self.login = None;
            self.is_counted = false;
            self.awaits_backend = false;
        }
        match flow {
            Flow::Done => Ok(Step::Consumed(len)),
            Flow::Wait => Ok(Step::Pause),
            Flow::Close => Err(End::Quit),
        }
    }

    /// Returns the record for a reply that belongs to no known command.
    fn record(&self) -> RequestRecord {
        RequestRecord::new(u16::MAX)
    }

    pub(crate) fn error(&self, text: &str) -> Flow {
        self.mailbox.reply_now(self.record(), |out| write::error(out, text));
        Flow::Done
    }

    /// Returns the state that this client's server connections need.
    fn settings(&self) -> ConnSettings {
        ConnSettings {
            version: self.version,
            db: self.db,
            is_tracked: self.active_tracker().is_some(),
        }
    }

    fn request(&mut self, request: Request<'_>) -> Flow {
        self.is_settling |= self.mailbox.order.borrow_mut().take_retried();
        self.is_settling = self.is_settling && self.mailbox.waiting() > 0;
        self.lift_barrier();
        if self.is_settling || (self.is_blocked() && !self.ferrite.passes_barrier(request)) || self.is_unconfirmed() {
            return Flow::Wait;
        }
        let view = Rc::clone(&self.view);
        let Some((index, command)) = view.plan.table.find(request.bytes, request.args) else {
            if is_http(request.arg(0)) {
                return Flow::Close;
            }
            self.fail_txn();
            return self.error(&unknown(request));
        };
        if !command.accepts_arg_count(request.args.len()) {
            self.fail_txn();
            let name = &command.name;
            return self.error(&format!("ERR wrong number of arguments for '{name}' command"));
        }
        if self.needs_auth() && !matches!(command.name.as_str(), "auth" | "hello" | "quit" | "reset") {
            return self.error("NOAUTH Authentication required.");
        }
        // A Ferrite pool reports invalid arguments itself, in the words of Redis. It needs the keys only for permissions.
        let needs_keys = view.store.is_none() || self.user.as_ref().is_some_and(|user| user.has_prefixes());
        if let Err(text) = self.find_keys(request, command)
            && needs_keys
        {
            self.fail_txn();
            return self.error(&format!("ERR {text}"));
        }
        if let Some(denial) = self.forbidden(request, index, command) {
            self.fail_txn();
            return self.error(&denial);
        }
        self.is_counted = true;
        if self.is_denied_while_subscribed(command) {
            return self.error(&format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            ));
        }
        if command.handling != Handling::PubSub {
            self.end_listening();
        }
        let key = self.first_key(request);
        let record = RequestRecord::new(index).with_key(key);
        self.pool.meter.check_size(key, request.bytes.len());
        let earlier = self.mailbox.numbers();
        let flow = match command.indirect {
            Some(indirect) if view.store.is_none() => self.dispatch_indirect(&view, request, command, indirect, record),
            _ => self.dispatch(&view, request, command, record),
        };
        if view.topology.is_cluster() && flow == Flow::Done && command.handling != Handling::Local {
            let keys = self.keys.iter().map(|at| request.arg(*at as usize));
            let mut order = self.mailbox.order.borrow_mut();
            order.record(earlier.end, earlier.start, keys, command.is_readonly());
        }
        flow
    }

    fn dispatch(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        if let Some(store) = &view.store {
            return self.dispatch_ferrite(view, store, request, command, record);
        }
        if self.txn.is_open() && !matches!(command.handling, Handling::Txn | Handling::Local) {
            return self.in_txn(view, request, command, record);
        }
        if let Some(flow) = self.while_watching(view, request, command, record) {
            return flow;
        }
        match command.handling {
            Handling::Key => self.send_to_keys(view, request, command, record),
            Handling::SplitList | Handling::SplitOk | Handling::SplitSum => self.split(view, request, command, record),
            Handling::Any => {
                let node = self.pool.any(view);
                self.forward(view, node, request, command, record)
            }
            Handling::Local => self.local(view, request, command, record),
            Handling::Block if command.blocks(request.bytes, request.args) => self.block(view, request, record),
            Handling::Block => self.send_to_keys(view, request, command, record),
            Handling::Txn => self.txn(view, request, command, record),
            Handling::PubSub => self.subscribe(view, request, command),
            Handling::Publish | Handling::PubSubInfo => self.forward(view, view.publish_node(), request, command, record),
            Handling::Monitor => self.monitor(view),
            Handling::Every => {
                // Skip ejected servers: they own no keys, and clients send a missing script again once they return. Include
                // replicas that serve reads, because they run scripts but do not get them from their primary.
                let is_target = |node: &NodeInfo| match node.replica_of {
                    None => node.is_healthy || !view.config.eject,
                    Some(_) => node.is_healthy && view.config.reads != ReadPolicy::Primary,
                };
                self.mirror(request, command);
                self.fan_out_to(view, is_target, request.bytes, JoinKind::Least, record)
            }
            Handling::EveryJoin => {
                let is_target = |node: &NodeInfo| node.replica_of.is_none() && (node.is_healthy || !view.config.eject);
                self.fan_out_to(view, is_target, request.bytes, JoinKind::Concat, record)
            }
            Handling::FanOk | Handling::FanSum | Handling::FanJoin | Handling::FanFirst | Handling::Scan => {
                self.admin(view, request, command, record)
            }
            Handling::Reject => self.error(&format!(
                "ERR command '{}' cannot work through a proxy: send it to a server",
                command.name
            )),
        }
    }

    fn find_keys(&mut self, request: Request<'_>, command: &Command) -> Result<(), &'static str> {
        command.keys(request.bytes, request.args, &mut self.keys)?;
        if let Some(at) = self.keys.first() {
            self.pool.meter.touch(request.arg(*at as usize));
        }
        Ok(())
    }

    fn first_key<'a>(&self, request: Request<'a>) -> &'a [u8] {
        self.keys.first().map_or(&[], |at| request.arg(*at as usize))
    }

    /// Returns the error if the user's permissions or rate limit deny the request.
    fn forbidden(&self, request: Request<'_>, index: u16, command: &Command) -> Option<String> {
        let user = self.user.as_ref()?;
        let is_free = matches!(command.name.as_str(), "auth" | "hello" | "quit" | "reset" | "ping");
        if !is_free && !user.may_run(index) {
            return Some(format!(
                "NOPERM User {} has no permissions to run the '{}' command",
                user.name, command.name
            ));
        }
        if user.has_prefixes() {
            let is_open = |at: &u32| user.may_touch(request.arg(*at as usize));
            // A command without keys can see all keys.
            let sees_all =
                self.keys.is_empty() && !matches!(command.handling, Handling::Local | Handling::Txn | Handling::Reject);
            if sees_all || !self.keys.iter().all(is_open) {
                return Some("NOPERM No permissions to access a key".into());
            }
            if command.has_undeclared_keys(request.bytes, request.args) {
                let name = &command.name;
                return Some(format!(
                    "NOPERM '{name}' can access keys that it does not name, and user {} is limited to key prefixes",
                    user.name
                ));
            }
        }
        // Only the commands inside a transaction count. Rejecting `MULTI` would run them one by one, and rejecting `EXEC` would
        // queue all later commands.
        let is_txn_control = matches!(command.name.as_str(), "multi" | "exec" | "discard");
        if user.rate > 0 && !is_txn_control && !self.is_counted && !self.pool.take_rate_token(&user.name, user.rate) {
            self.pool.meter.stats.rate_limited.add(1);
            return Some(format!(
                "ERR user {} exceeds its rate of {} requests per second",
                user.name, user.rate
            ));
        }
        None
    }

    /// Forwards a request to the server of its keys, or to any server if it has none.
    fn send_to_keys(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        let node = match self.one_node(view, request) {
            Ok(node) => node,
            Err(text) => return self.error(&text),
        };
        let node = node.unwrap_or_else(|| self.pool.any(view));
        self.forward(view, node, request, command, record)
    }

    /// Returns the index of the server that owns all keys of the request, or `None` if it has no keys.
    fn one_node(&self, view: &View, request: Request<'_>) -> Result<Option<u16>, String> {
        let mut found = None;
        for at in &self.keys {
            let node = self.pool.find(view, request.arg(*at as usize));
            if found.is_some_and(|known| known != node) {
                return Err(cross_server_error(view, "Keys in request"));
            }
            found = Some(node);
        }
        Ok(found)
    }

    fn forward(&mut self, view: &View, node: u16, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        let number = self.mailbox.expect(record);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        // A tracking client reads from primaries, so that it needs only one connection to each shard.
        pending.is_read = command.can_use_replica() && self.active_tracker().is_none();
        let node = self.pool.pick(view, node, pending.is_read);
        self.pool.send(node, self.settings(), self.mailbox.id, request.bytes, pending);
        self.mirror(request, command);
        Flow::Done
    }

    /// Sends a copy of the request to the mirror pool, if there is one, and discards the reply. That pool has other servers, so
    /// the keys are routed again.
    fn mirror(&self, request: Request<'_>, command: &Command) {
        let Some(mirror_pool) = self.pool.mirror() else { return };
        // A blocking command would stall the mirror's shared connection.
        if command.handling == Handling::Block && command.blocks(request.bytes, request.args) {
            return;
        }
        self.pool.meter.stats.mirrored.add(1);
        let view = mirror_pool.view();
        let mut settings = ConnSettings {
            is_tracked: false,
            ..self.settings()
        };
        if settings.db == self.view.config.database {
            settings.db = view.config.database;
        }
        let send = |node| {
            let pending = Pending::new(None, 0, 0);
            mirror_pool.send(node, settings, self.mailbox.id, request.bytes, pending);
        };
        if command.handling == Handling::Every {
            return view.nodes.iter().for_each(|node| send(Some(node)));
        }
        if command.splits(request.args.len())
            && split::send(&mirror_pool, &view, request, command, &self.keys, settings, None).is_none()
        {
            return;
        }
        let index = if self.keys.is_empty() {
            view.publish_node()
        } else {
            mirror_pool.find(&view, self.first_key(request))
        };
        send(view.nodes.get(usize::from(index)));
    }

    /// Mirrors the requests of a transaction one by one.
    fn mirror_all(&mut self, requests: &[u8]) {
        let table = Arc::clone(&self.view.plan.table);
        let mut parser = RequestParser::default();
        let limits = limits(requests.len());
        let mut rest = requests;
        while let Ok(Found::Request(len)) = parser.parse(rest, limits) {
            let (bytes, after) = rest.split_at(len);
            if let Some((_, command)) = table.find(bytes, parser.args())
                && command.keys(bytes, parser.args(), &mut self.keys).is_ok()
            {
                let args = parser.args();
                self.mirror(Request { bytes, args }, command);
            }
            rest = after;
        }
    }

    fn split(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        if !command.splits(request.args.len()) {
            return self.error(&format!("ERR wrong number of arguments for '{}' command", command.name));
        }
        let sent = split::send(
            &self.pool,
            view,
            request,
            command,
            &self.keys,
            self.settings(),
            Some((&self.mailbox, record)),
        );
        if let Some(node) = sent {
            return self.forward(view, node, request, command, record);
        }
        self.mirror(request, command);
        Flow::Done
    }

    fn update_client_info(&self) {
        let mut attributes = self.client_info.attributes.lock();
        attributes.db = self.db;
        attributes.resp = if self.version == Version::Resp3 { 3 } else { 2 };
        attributes.user = self.user.as_ref().map_or_else(|| "default".into(), |user| user.name.clone());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.close_dedicated();
    }
}

/// The limits of a request of at most `bytes`.
fn limits(bytes: usize) -> Limits {
    Limits {
        args: bytes / ARG_BYTES_MIN,
        bytes,
    }
}

/// Returns the error for keys of different servers, with the advice that applies to the pool's configuration.
fn cross_server_error(view: &View, keys: &str) -> String {
    let advice = match view.config.tag() {
        _ if view.topology.is_cluster() => "use a hash tag to keep them together, as in {user}:a and {user}:b".into(),
        _ if view.config.distribution == Distribution::Random => {
            "set a distribution other than random, and hash-tag, in the pool's configuration".into()
        }
        Some((open, close)) => {
            let tag = format!("{}user{}", char::from(open), char::from(close));
            format!("use the pool's hash-tag to keep them together, as in {tag}:a and {tag}:b")
        }
        None => {
            "hash tags are off: set hash-tag = \"{}\" in the pool's configuration, which moves keys that contain braces, and \
                 name the keys like {user}:a and {user}:b"
                .into()
        }
    };
    format!("CROSSSLOT {keys} don't belong to one server; {advice}")
}

/// Returns the error for an unknown command, in the wording of Redis.
fn unknown(request: Request<'_>) -> String {
    let truncated = |bytes: &[u8]| String::from_utf8_lossy(bytes.get(..bytes.len().min(64)).unwrap_or_default()).into_owned();
    let args = request.args.iter().skip(1).take(4);
    let args: String = args.map(|arg| format!("'{}' ", truncated(arg.of(request.bytes)))).collect();
    format!(
        "ERR unknown command '{}', with args beginning with: {args}",
        truncated(request.arg(0))
    )
}
