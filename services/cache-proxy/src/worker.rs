//! One thread: an event loop that owns all state of its clients, so that nothing is locked.
//!
//! The first thread accepts every connection and distributes them round-robin over all threads, itself included.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, spawn_local};

use crate::clock;
use crate::hot::Sketch;
use crate::insight::{Card, Insight};
use crate::listener::{Accepted, Acceptor, Listener};
use crate::mailbox::Mailbox;
use crate::meter::{Meter, Sheet};
use crate::net::{SCRATCH, Stream};
use crate::pool::Pool;
use crate::topology::{Plan, PoolPlan};
use crate::{session, spare};

thread_local! {
    static ROOM: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH]);
}

/// Room for one read. Readers never nest: what they call only appends to buffers.
pub fn scratch<T>(with: impl FnOnce(&mut [u8]) -> T) -> T {
    ROOM.with(|room| with(&mut room.borrow_mut()))
}

/// Connections that can wait for a thread. If its queue is full, the accepting thread serves the connection itself.
const HANDOFFS_MAX: usize = 1024;

/// A new connection and the name of its pool.
type Handoff = (String, Accepted);

/// A thread's ends of the queues that distribute new connections.
pub struct Channels {
    inbox: mpsc::Receiver<Handoff>,
    /// The queues of all other threads, if this thread accepts.
    peers: Option<Vec<mpsc::Sender<Handoff>>>,
}

impl Channels {
    /// Returns one for each thread.
    pub fn for_threads(count: usize) -> Vec<Channels> {
        let (senders, inboxes): (Vec<_>, Vec<_>) = (0..count).map(|_| mpsc::channel(HANDOFFS_MAX)).unzip();
        let mut peers = Some(senders.into_iter().skip(1).collect());
        inboxes
            .into_iter()
            .map(|inbox| Channels {
                inbox,
                peers: peers.take(),
            })
            .collect()
    }
}

/// Runs until the plans end, then waits for running requests. `started` is told once it listens.
pub fn run(
    plans: watch::Receiver<Arc<Plan>>,
    insight: Arc<Insight>,
    channels: Channels,
    started: std::sync::mpsc::SyncSender<()>,
) {
    let built = tokio::runtime::Builder::new_current_thread()
        .on_thread_unpark(|| {
            clock::refresh();
        })
        .enable_all()
        .build_local(Default::default());
    let runtime = match built {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "failed to start an event loop");
            std::process::exit(2);
        }
    };
    let worker = Rc::new(Worker {
        insight,
        peers: channels.peers,
        next_thread: Cell::new(0),
        pools: RefCell::default(),
        sessions: RefCell::default(),
    });
    runtime.block_on(worker.main(plans, channels.inbox, started));
    // Requests of the stores' clients may still hold tasks; they end with the process.
    runtime.shutdown_timeout(Duration::from_millis(100));
}

struct Worker {
    insight: Arc<Insight>,
    /// As in [`Channels`].
    peers: Option<Vec<mpsc::Sender<Handoff>>>,
    /// Counts accepted connections, to pick the thread of the next one.
    next_thread: Cell<usize>,
    pools: RefCell<BTreeMap<String, Place>>,
    sessions: RefCell<BTreeMap<u64, Serving>>,
}

/// A client that is served.
type Serving = (Arc<Card>, Rc<Mailbox>);

/// A pool with its listener.
struct Place {
    pool: Rc<Pool>,
    listener: Arc<Listener>,
    /// The accept loop, if this thread runs it.
    accepting: Option<AbortHandle>,
    clients: Rc<Cell<usize>>,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.accepting.iter().for_each(AbortHandle::abort);
    }
}

impl Worker {
    async fn main(
        self: Rc<Worker>,
        mut plans: watch::Receiver<Arc<Plan>>,
        mut inbox: mpsc::Receiver<Handoff>,
        started: std::sync::mpsc::SyncSender<()>,
    ) {
        spawn_local(Rc::clone(&self).watch_kills());
        spawn_local(free_spare());
        let apply = |plans: &mut watch::Receiver<Arc<Plan>>| {
            let plan = Arc::clone(&plans.borrow_and_update());
            self.apply(&plan);
            plan.drain
        };
        let drain = apply(&mut plans);
        // Who waits for it may have given up.
        let _told = started.send(());
        loop {
            tokio::select! {
                changed = plans.changed() => match changed {
                    Ok(()) => _ = apply(&mut plans),
                    Err(_stopped) => break,
                },
                Some((name, accepted)) = inbox.recv() => {
                    // The accepting thread may have a newer plan, with a pool or a password that this thread does not know yet.
                    if plans.has_changed().unwrap_or(false) {
                        apply(&mut plans);
                    }
                    self.admit(&name, accepted);
                }
            }
        }
        // This closes the listeners. A client in its TLS handshake finds no pool afterwards.
        drop((plans, inbox, self.pools.take()));
        self.sessions.borrow().values().for_each(|(_, mailbox)| mailbox.finish());
        let _drained = tokio::time::timeout(drain, self.drained()).await;
    }

    async fn drained(&self) {
        // Each session ends once its client has all.
        while !self.sessions.borrow().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn apply(self: &Rc<Worker>, plan: &Plan) {
        clock::refresh();
        let mut pools = self.pools.borrow_mut();
        pools.retain(|name, place| {
            let stays = plan
                .pools
                .iter()
                .any(|(pool, _)| pool.config.name == *name && (pool.config.protocol == place.pool.view().config.protocol));
            if !stays {
                place.pool.retire();
                let sessions = self.sessions.borrow();
                let served = sessions.values().filter(|(card, _)| card.pool == *name);
                served.for_each(|(_, mailbox)| mailbox.finish());
            }
            stays
        });
        for (pool_plan, listener) in &plan.pools {
            let name = &pool_plan.config.name;
            if let Some(place) = pools.get_mut(name) {
                place.pool.apply(Arc::clone(pool_plan));
                if !Arc::ptr_eq(&place.listener, listener) {
                    place.accepting.iter().for_each(AbortHandle::abort);
                    place.accepting = self.listen(name, listener);
                    place.listener = Arc::clone(listener);
                }
            } else {
                let place = Place {
                    pool: self.pool(pool_plan),
                    listener: Arc::clone(listener),
                    accepting: self.listen(name, listener),
                    clients: Rc::default(),
                };
                pools.insert(name.clone(), place);
            }
        }
        // Who listens says nothing, and may have lost the right to.
        self.sessions.borrow().values().for_each(|(_, mailbox)| mailbox.wake());
        for place in pools.values() {
            let mirror = place.pool.view().config.mirror.clone();
            place.pool.set_mirror(pools.get(&mirror).map(|mirror| &mirror.pool));
            place.pool.meter.slow.set(plan.slow.as_nanos() as u64);
            place.pool.meter.big.set(plan.big);
        }
    }

    fn pool(&self, plan: &Arc<PoolPlan>) -> Rc<Pool> {
        let name = &plan.config.name;
        let sheet = Arc::new(Sheet::new(plan.table.commands().len()));
        let hot = Arc::new(parking_lot::Mutex::new(Sketch::default()));
        self.insight.add_pool(name, Arc::clone(&sheet), Arc::clone(&hot));
        let meter = Meter::new(name, sheet, Arc::clone(&self.insight), hot);
        Pool::new(Arc::clone(plan), Rc::new(meter))
    }

    fn has(&self, pool: &Rc<Pool>) -> bool {
        self.pools.borrow().values().any(|place| Rc::ptr_eq(&place.pool, pool))
    }

    /// Starts the accept loop of a pool, if this thread accepts.
    fn listen(self: &Rc<Worker>, pool: &str, listener: &Listener) -> Option<AbortHandle> {
        self.peers.as_ref()?;
        let acceptor = listener.acceptor();
        let acceptor =
            acceptor.inspect_err(|error| tracing::error!(pool, addr = %listener.address, %error, "cannot accept connections"));
        Some(spawn_local(accept(Rc::clone(self), acceptor.ok()?, pool.into())).abort_handle())
    }

    /// Passes a new connection to the next thread in turn.
    fn distribute(self: &Rc<Worker>, pool: &str, accepted: Accepted) {
        let peers = self.peers.as_deref().unwrap_or_default();
        let turn = self.next_thread.replace((self.next_thread.get() + 1) % (peers.len() + 1));
        match peers.get(turn).and_then(|peer| peer.try_reserve().ok()) {
            Some(permit) => permit.send((pool.into(), accepted)),
            None => self.admit(pool, accepted),
        }
    }

    /// Serves a new connection on this thread. It is closed if its pool no longer exists.
    fn admit(self: &Rc<Worker>, pool: &str, accepted: Accepted) {
        if let Some(place) = self.pools.borrow().get(pool) {
            spawn_local(serve(
                Rc::clone(self),
                accepted,
                Rc::clone(&place.pool),
                Rc::clone(&place.clients),
            ));
        }
    }

    async fn watch_kills(self: Rc<Worker>) {
        loop {
            // Now and then it looks unasked: a call may come while it looks.
            let _called = tokio::time::timeout(Duration::from_secs(1), self.insight.kills.notified()).await;
            for (card, mailbox) in self.sessions.borrow().values() {
                if card.is_killed.load(Ordering::Relaxed) {
                    mailbox.abort();
                }
            }
        }
    }
}

/// How long buffers that a load left behind stay at most.
const SPARE_LIFE: Duration = Duration::from_secs(3);

async fn free_spare() {
    loop {
        tokio::time::sleep(SPARE_LIFE).await;
        spare::clear();
    }
}

async fn accept(worker: Rc<Worker>, acceptor: Acceptor, pool: String) {
    loop {
        match acceptor.accept().await {
            Ok(accepted) => worker.distribute(&pool, accepted),
            Err(error) => {
                tracing::warn!(pool, %error, "failed to accept a connection");
                // Too many open files, as a rule: give those who hold them time to end.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// How long a client may take for its TLS handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);

async fn serve(worker: Rc<Worker>, accepted: Accepted, pool: Rc<Pool>, clients: Rc<Cell<usize>>) {
    let view = pool.view();
    if clients.get() >= view.config.clients_max {
        let refusal: &[u8] = if pool.is_memcached() {
            b"SERVER_ERROR max number of clients reached\r\n"
        } else {
            b"-ERR max number of clients reached\r\n"
        };
        return accepted.reject(refusal);
    }
    let (stream, peer, local) = match accepted.register() {
        Ok(registered) => registered,
        Err(error) => return tracing::warn!(pool = pool.name(), %error, "failed to register a client connection"),
    };
    clients.set(clients.get() + 1);
    // The pool may go during the handshake.
    if let Some(stream) = secure(stream, &view.plan).await
        && worker.has(&pool)
    {
        drop(view);
        let card = worker.insight.enter(&pool.name(), peer, local);
        let mailbox = Mailbox::new(card.id, Rc::clone(&pool.meter));
        worker
            .sessions
            .borrow_mut()
            .insert(card.id, (Arc::clone(&card), Rc::clone(&mailbox)));
        pool.meter.sheet.clients.add(1);
        pool.meter.sheet.clients_total.add(1);
        session::run(stream, &pool, &card, &mailbox).await;
        pool.meter.sheet.clients.sub(1);
        mailbox.close();
        worker.sessions.borrow_mut().remove(&card.id);
        worker.insight.leave(card.id);
    }
    clients.set(clients.get() - 1);
}

async fn secure(stream: Stream, plan: &PoolPlan) -> Option<Stream> {
    let Some(acceptor) = &plan.acceptor else {
        return Some(stream);
    };
    // The configuration allows TLS only on TCP listeners.
    let Stream::Tcp(tcp) = stream else { return None };
    match tokio::time::timeout(HANDSHAKE, acceptor.accept(tcp)).await {
        Ok(Ok(stream)) => Some(Stream::TlsServer(Box::new(stream))),
        _ => None,
    }
}
