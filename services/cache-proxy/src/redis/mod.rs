//! A client that speaks RESP: who it is, what state it has, where each of its requests goes.

mod admin;
pub(crate) mod fast;
mod info;
mod local;
mod private;
pub mod retry;
pub mod split;

use std::rc::Rc;
use std::sync::Arc;

use tokio::task::JoinSet;

use crate::clock;
use crate::command::{Command, Handling};
use crate::config::ReadPolicy;
use crate::conn::{Conn, Pending, Purpose};
use crate::insight::Card;
use crate::join::JoinKind;
use crate::mailbox::Mailbox;
use crate::meter::Tally;
use crate::net::Step;
use crate::pool::{Pool, View};
use crate::resp::request::{Arg, Found, Limits, RequestParser};
use crate::resp::write::{self, Version};
use crate::resp::{Malformed, inline};
use crate::session::{End, is_http};
use crate::topology::NodeInfo;
use crate::users::User;

pub(crate) use admin::deliver_scan;
use private::Txn;

/// Limits for who has not said who it is, as Redis has them.
const STRANGER: Limits = Limits {
    args: 10,
    bytes: 16 * 1024,
};
/// The size of an empty argument. The size limit of a request therefore also limits its number of arguments.
const ARG_BYTES_MIN: usize = b"$0\r\n\r\n".len();

/// What becomes of the bytes of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// It was answered or sent.
    Done,
    /// Not before all earlier requests are answered.
    Wait,
    /// It was answered, and nothing more is read.
    Close,
}

/// A client's state.
pub struct Session {
    pool: Rc<Pool>,
    view: Rc<View>,
    card: Arc<Card>,
    pub(crate) mailbox: Rc<Mailbox>,
    parser: RequestParser,
    /// As [`Session::has_fast_path`] said last.
    is_fast: bool,
    /// Indexes of the keys of a request.
    pub(crate) keys: Vec<u32>,
    pub(crate) version: Version,
    db: u32,
    user: Option<Arc<User>>,
    /// Finds out whether the password of the request at the front is right, and goes with that request. It is a task of
    /// its own: if only this session polled it, a client that reads nothing would keep others from their turn.
    login: Option<JoinSet<bool>>,
    /// The request at the front was counted for its user's rate, and may have to come again.
    is_counted: bool,
    /// The request at the front waits until the servers have been asked for their version.
    awaits_backend: bool,
    txn: Txn,
    /// A cluster's slots changed, or a retry started, while requests were in flight. Later ones wait, or they would overtake those that are sent again.
    is_settling: bool,
    /// Connection of a blocking request in flight.
    blocking: Option<Rc<Conn>>,
    /// Requests of a transaction whose `EXEC` is in flight, for the shadow pool.
    committing: Vec<u8>,
    /// Connection that subscriptions or `MONITOR` are on.
    listening: Option<Rc<Conn>>,
    /// Requests to a Ferrite cluster, one after the other.
    pub(crate) ferrite: crate::ferrite::Lane,
}

/// A request with its arguments.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub bytes: &'a [u8],
    pub args: &'a [Arg],
}

impl<'a> Request<'a> {
    /// An argument; empty if there are fewer.
    pub fn arg(&self, at: usize) -> &'a [u8] {
        self.args.get(at).map_or(&[], |arg| arg.of(self.bytes))
    }

    /// Whether the argument is this word, in any case.
    pub fn is(&self, at: usize, word: &str) -> bool {
        self.arg(at).eq_ignore_ascii_case(word.as_bytes())
    }
}

impl Session {
    /// A client that just connected.
    pub fn new(pool: &Rc<Pool>, card: &Arc<Card>, mailbox: &Rc<Mailbox>) -> Session {
        let view = pool.view();
        let mut session = Session {
            pool: Rc::clone(pool),
            user: None,
            db: view.config.database,
            view,
            card: Arc::clone(card),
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
            committing: Vec::new(),
            listening: None,
            ferrite: crate::ferrite::Lane::default(),
        };
        session.user = session.default_user();
        session.tell_card();
        session
    }

    /// Who a client is before it says so: the user `default`, if that has no password.
    fn default_user(&self) -> Option<Arc<User>> {
        let users = &self.view.plan.users;
        let plain = users.iter().find(|user| user.name == "default" && !user.has_secret());
        plain.cloned()
    }

    /// Whether it must say who it is first.
    fn is_stranger(&self) -> bool {
        self.user.is_none() && !self.view.plan.users.is_empty()
    }

    /// The size of the client's request buffer, which is small until it has authenticated.
    pub fn buffer_max(&self, configured: usize) -> usize {
        if self.is_stranger() { STRANGER.bytes } else { configured }
    }

    /// At the beginning of each turn: a new plan may have other users.
    pub fn turn(&mut self) {
        let view = self.pool.view();
        if !Rc::ptr_eq(&view, &self.view) {
            if !Arc::ptr_eq(&view.plan.users, &self.view.plan.users) {
                self.login = None;
            }
            self.is_settling |= view.topology.is_cluster() && !Arc::ptr_eq(&view.topology, &self.view.topology);
            self.view = view;
            self.find_user();
        }
        if self.blocking.is_some() && self.mailbox.waiting() == 0 {
            self.end_blocking();
        }
        self.is_fast = self.has_fast_path();
    }

    /// Finds the client's user in a new plan. Who listens and has other rights now is disconnected, and must ask for it anew.
    fn find_user(&mut self) {
        let users = &self.view.plan.users;
        let user = match &self.user {
            Some(user) => users.iter().find(|known| known.name == user.name).cloned(),
            None => self.default_user(),
        };
        let is_same = match (&self.user, &user) {
            (Some(old), Some(new)) => old.may_the_same(new),
            (None, None) => users.is_empty(),
            _ => false,
        };
        if !is_same && self.is_subscribed() {
            self.mailbox.abort();
        }
        self.user = user;
    }

    /// What stands at the front of `bytes`. At most `requests_max` requests are taken.
    pub fn step(&mut self, bytes: &[u8], requests_max: usize) -> Result<Step, End> {
        if self.is_fast && self.parser.is_between() {
            let sent = self.send_fast(bytes, requests_max);
            if sent > 0 {
                return Ok(Step::Took(sent));
            }
        }
        let limits = if self.is_stranger() {
            STRANGER
        } else {
            limits(self.view.config.request_max.as_usize())
        };
        let found = match self.parser.parse(bytes, limits) {
            Ok(found) => found,
            Err(fault) => return Err(self.refuse(fault)),
        };
        match found {
            Found::More { wanted } => Ok(Step::More(wanted)),
            Found::Request(len) => self.handle(bytes.get(..len).unwrap_or_default(), len),
            Found::Inline(len) => {
                let line = bytes.get(..len).unwrap_or_default();
                let request = inline::to_request(line).map_err(|fault| self.refuse(fault))?;
                if request.is_empty() {
                    return Ok(Step::Took(len));
                }
                match self.parser.parse(&request, limits) {
                    Ok(Found::Request(_)) => self.handle(&request, len),
                    _ => Err(self.refuse(Malformed::Large)),
                }
            }
        }
    }

    fn refuse(&self, fault: Malformed) -> End {
        self.mailbox
            .say(self.tally(), |out| write::error(out, &format!("ERR Protocol error: {fault}")));
        End::Malformed
    }

    fn handle(&mut self, bytes: &[u8], len: usize) -> Result<Step, End> {
        let args = self.parser.take_args();
        let flow = match args.as_slice() {
            [] => Flow::Done,
            args => self.request(Request { bytes, args }),
        };
        self.parser.give_back(args);
        self.is_fast = self.has_fast_path();
        if flow != Flow::Wait {
            self.login = None;
            self.is_counted = false;
            self.awaits_backend = false;
        }
        match flow {
            Flow::Done => Ok(Step::Took(len)),
            Flow::Wait => Ok(Step::Pause),
            Flow::Close => Err(End::Quit),
        }
    }

    /// For answers that no command has a name for.
    fn tally(&self) -> Tally {
        Tally::new(u16::MAX)
    }

    pub(crate) fn error(&self, text: &str) -> Flow {
        self.mailbox.say(self.tally(), |out| write::error(out, text));
        Flow::Done
    }

    /// The version and database that the servers' connections for this client are in.
    fn purpose(&self) -> Purpose {
        Purpose {
            version: self.version,
            db: self.db,
        }
    }

    fn request(&mut self, request: Request<'_>) -> Flow {
        self.is_settling |= self.mailbox.order.borrow_mut().take_retried();
        self.is_settling = self.is_settling && self.mailbox.waiting() > 0;
        if self.is_settling || self.is_blocked() {
            return Flow::Wait;
        }
        let view = Rc::clone(&self.view);
        let found = view.plan.table.find(request.bytes, request.args);
        if self.is_unconfirmed() && found.is_none_or(|(_, command)| command.handling != Handling::PubSub) {
            return Flow::Wait;
        }
        let Some((index, command)) = found else {
            if is_http(request.arg(0)) {
                return Flow::Close;
            }
            self.spoil_txn();
            return self.error(&unknown(request));
        };
        if !command.takes(request.args.len()) {
            self.spoil_txn();
            let name = &command.name;
            return self.error(&format!("ERR wrong number of arguments for '{name}' command"));
        }
        if self.is_stranger() && !matches!(command.name.as_str(), "auth" | "hello" | "quit" | "reset") {
            return self.error("NOAUTH Authentication required.");
        }
        if let Err(text) = self.find_keys(request, command) {
            self.spoil_txn();
            return self.error(&format!("ERR {text}"));
        }
        if let Some(refusal) = self.forbidden(request, index, command) {
            self.spoil_txn();
            return self.error(&refusal);
        }
        self.is_counted = true;
        if self.is_deaf(command) {
            return self.error(&format!(
                "ERR Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            ));
        }
        if command.handling != Handling::PubSub {
            self.end_listening();
        }
        let key = self.first_key(request);
        let tally = Tally::new(index).with_key(key);
        self.pool.meter.weigh(key, request.bytes.len());
        let earlier = self.mailbox.numbers();
        let flow = self.dispatch(&view, request, command, tally);
        if view.topology.is_cluster() && flow == Flow::Done && command.handling != Handling::Local {
            let keys = self.keys.iter().map(|at| request.arg(*at as usize));
            let mut order = self.mailbox.order.borrow_mut();
            order.record(earlier.end, earlier.start, keys, command.is_readonly());
        }
        flow
    }

    fn dispatch(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        if view.store.is_some() {
            // A Ferrite pool has no transactions. It accepts `MULTI` and rejects what follows, so that `EXEC` aborts.
            let is_bracket = matches!(command.name.as_str(), "multi" | "exec" | "discard");
            if self.txn.is_open() && !is_bracket && !matches!(command.name.as_str(), "quit" | "reset") {
                self.spoil_txn();
                return self.error("ERR transactions are not supported on a Ferrite pool: send the command without MULTI");
            }
            if command.handling != Handling::Local && !is_bracket && command.name != "unwatch" {
                return self.ask_store(view, request, command, tally);
            }
        }
        if self.txn.is_open() && !matches!(command.handling, Handling::Txn | Handling::Local) {
            return self.in_txn(view, request, command, tally);
        }
        if let Some(flow) = self.while_watching(view, request, command, tally) {
            return flow;
        }
        match command.handling {
            Handling::Key => self.send_to_keys(view, request, command, tally),
            Handling::SplitList | Handling::SplitOk | Handling::SplitSum => self.split(view, request, command, tally),
            Handling::Any => {
                let node = self.pool.any(view);
                self.forward(view, node, request, command, tally)
            }
            Handling::Local => self.local(view, request, command, tally),
            Handling::Block if command.blocks(request.bytes, request.args) => self.block(view, request, tally),
            Handling::Block => self.send_to_keys(view, request, command, tally),
            Handling::Txn => self.txn(view, request, command, tally),
            Handling::PubSub => self.subscribe(view, request, command),
            Handling::Publish | Handling::PubSubInfo => {
                let node = self.subscriptions_node(view);
                self.forward(view, node, request, command, tally)
            }
            Handling::Monitor => self.monitor(view, request, command),
            Handling::Every => {
                // Servers that are out have no keys, and what is to work there is sent again once they are back. Replicas that answer reads run
                // scripts too, and do not get them from their primary.
                let is_asked = |node: &NodeInfo| match node.replica_of {
                    None => node.is_healthy || !view.config.eject,
                    Some(_) => node.is_healthy && view.config.reads != ReadPolicy::Primary,
                };
                self.mirror(request, command);
                self.fan_out_to(view, is_asked, request.bytes, JoinKind::Least, tally)
            }
            Handling::EveryJoin => {
                let is_asked = |node: &NodeInfo| node.replica_of.is_none() && (node.is_healthy || !view.config.eject);
                self.fan_out_to(view, is_asked, request.bytes, JoinKind::Concat, tally)
            }
            Handling::FanOk | Handling::FanSum | Handling::FanJoin | Handling::FanFirst | Handling::Scan => {
                self.admin(view, request, command, tally)
            }
            Handling::Refuse => self.error(&format!(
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

    /// Why the user may not, if so.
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
            // What names no key sees all of them.
            let sees_all =
                self.keys.is_empty() && !matches!(command.handling, Handling::Local | Handling::Txn | Handling::Refuse);
            if sees_all || !self.keys.iter().all(is_open) {
                return Some("NOPERM No permissions to access a key".into());
            }
            if command.reaches_further(request.bytes, request.args) {
                let name = &command.name;
                return Some(format!(
                    "NOPERM '{name}' can access keys that it does not name, and user {} is limited to key prefixes",
                    user.name
                ));
            }
        }
        // A transaction counts by what is in it. Without its beginning that would run one by one, and without its end all would be queued.
        let is_bracket = matches!(command.name.as_str(), "multi" | "exec" | "discard");
        if user.rate > 0 && !is_bracket && !self.is_counted && !self.pool.may_pass(&user.name, user.rate) {
            self.pool.meter.sheet.rate_limited.add(1);
            return Some(format!(
                "ERR user {} exceeds its rate of {} requests per second",
                user.name, user.rate
            ));
        }
        None
    }

    /// To the one server that all keys belong to; without keys to any.
    fn send_to_keys(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        let node = match self.one_node(view, request) {
            Ok(node) => node,
            Err(text) => return self.error(text),
        };
        let node = node.unwrap_or_else(|| self.pool.any(view));
        self.forward(view, node, request, command, tally)
    }

    /// Index of the server that all keys belong to; `None` without keys.
    fn one_node(&self, view: &View, request: Request<'_>) -> Result<Option<u16>, &'static str> {
        let mut found = None;
        for at in &self.keys {
            let node = self.pool.find(view, request.arg(*at as usize));
            if found.is_some_and(|known| known != node) {
                return Err("CROSSSLOT Keys in request don't belong to one server; use a hash tag to keep them together");
            }
            found = Some(node);
        }
        Ok(found)
    }

    fn forward(&mut self, view: &View, node: u16, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        let number = self.mailbox.expect(tally);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.is_read = command.suits_replicas();
        let node = self.pool.pick(view, node, pending.is_read);
        self.pool.send(node, self.purpose(), self.mailbox.id, request.bytes, pending);
        self.mirror(request, command);
        Flow::Done
    }

    /// The same request for the shadow pool, if there is one, where nobody waits for replies. Its servers are others, so keys are spread anew.
    fn mirror(&self, request: Request<'_>, command: &Command) {
        let Some(shadow) = self.pool.mirror() else { return };
        // What waits for data would hold up others there.
        if command.handling == Handling::Block && command.blocks(request.bytes, request.args) {
            return;
        }
        self.pool.meter.sheet.mirrored.add(1);
        let view = shadow.view();
        let mut purpose = self.purpose();
        if purpose.db == self.view.config.database {
            purpose.db = view.config.database;
        }
        let send = |node| {
            let pending = Pending::new(None, 0, 0);
            shadow.send(node, purpose, self.mailbox.id, request.bytes, pending);
        };
        if command.handling == Handling::Every {
            return view.nodes.iter().for_each(|node| send(Some(node)));
        }
        if command.splits(request.args.len())
            && split::send(&shadow, &view, request, command, &self.keys, purpose, None).is_none()
        {
            return;
        }
        let index = if self.keys.is_empty() {
            self.subscriptions_node(&view)
        } else {
            shadow.find(&view, self.first_key(request))
        };
        send(view.nodes.get(usize::from(index)));
    }

    /// The same for all requests of a transaction, one by one.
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

    fn split(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, tally: Tally) -> Flow {
        if !command.splits(request.args.len()) {
            return self.error(&format!("ERR wrong number of arguments for '{}' command", command.name));
        }
        let sent = split::send(
            &self.pool,
            view,
            request,
            command,
            &self.keys,
            self.purpose(),
            Some((&self.mailbox, tally)),
        );
        if let Some(node) = sent {
            return self.forward(view, node, request, command, tally);
        }
        self.mirror(request, command);
        Flow::Done
    }

    fn tell_card(&self) {
        let mut told = self.card.told.lock();
        told.db = self.db;
        told.resp = if self.version == Version::Resp3 { 3 } else { 2 };
        told.user = self.user.as_ref().map_or_else(|| "default".into(), |user| user.name.clone());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.leave_private();
    }
}

/// The limits of a request of at most `bytes`.
fn limits(bytes: usize) -> Limits {
    Limits {
        args: bytes / ARG_BYTES_MIN,
        bytes,
    }
}

/// As Redis words it.
fn unknown(request: Request<'_>) -> String {
    let shown = |bytes: &[u8]| String::from_utf8_lossy(bytes.get(..bytes.len().min(64)).unwrap_or_default()).into_owned();
    let args: Vec<_> = request
        .args
        .iter()
        .skip(1)
        .take(4)
        .map(|arg| format!("'{}'", shown(arg.of(request.bytes))))
        .collect();
    format!(
        "ERR unknown command '{}', with args beginning with: {}",
        shown(request.arg(0)),
        args.join(" ")
    )
}

/// Requests a second, with as much saved up as a second has.
#[derive(Debug, Default)]
pub struct Bucket {
    tokens: f64,
    at: base::MonoTime,
}

impl Bucket {
    /// Takes one if there is one.
    pub fn take(&mut self, rate: u32) -> bool {
        let now = clock::now();
        let rate = f64::from(rate);
        self.tokens = (self.tokens + now.since(self.at).as_secs_f64() * rate).min(rate);
        self.at = now;
        let has = self.tokens >= 1.0;
        if has {
            self.tokens -= 1.0;
        }
        has
    }
}
