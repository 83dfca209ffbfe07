//! A worker thread: an event loop that owns all state of its clients, so that nothing needs a lock.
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
use crate::listener::{Accepted, Acceptor, Listener};
use crate::mailbox::Mailbox;
use crate::meter::{Meter, PoolStats};
use crate::net::{SCRATCH, Stream};
use crate::pool::Pool;
use crate::registry::{ClientInfo, Registry};
use crate::topology::{Plan, PoolPlan};
use crate::{buffer_pool, session};

thread_local! {
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH]);
}

/// Lends the thread's read buffer. Calls never nest, because readers only call code that appends to other buffers.
pub fn scratch<T>(with: impl FnOnce(&mut [u8]) -> T) -> T {
    READ_BUFFER.with(|buffer| with(&mut buffer.borrow_mut()))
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

/// Runs until the plan channel closes, then waits for requests in flight. Signals `started` once the thread is listening.
pub fn run(
    plans: watch::Receiver<Arc<Plan>>,
    registry: Arc<Registry>,
    channels: Channels,
    started: std::sync::mpsc::SyncSender<()>,
) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    #[cfg(feature = "dpdk")]
    crate::bypass::configure(&mut builder);
    let built = builder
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
        registry,
        peers: channels.peers,
        next_thread: Cell::new(0),
        pools: RefCell::default(),
        sessions: RefCell::default(),
    });
    let main = worker.main(plans, channels.inbox, started);
    #[cfg(feature = "dpdk")]
    let main = crate::bypass::drive(main);
    runtime.block_on(main);
    // Ferrite clients may still have tasks running. They end with the process.
    runtime.shutdown_timeout(Duration::from_millis(100));
}

struct Worker {
    registry: Arc<Registry>,
    /// As in [`Channels`].
    peers: Option<Vec<mpsc::Sender<Handoff>>>,
    /// Counts accepted connections, to pick the thread of the next one.
    next_thread: Cell<usize>,
    pools: RefCell<BTreeMap<String, PoolEntry>>,
    sessions: RefCell<BTreeMap<u64, Serving>>,
}

/// A connected client.
type Serving = (Arc<ClientInfo>, Rc<Mailbox>);

/// A pool with its listener.
struct PoolEntry {
    pool: Rc<Pool>,
    listener: Arc<Listener>,
    /// The accept loop, if this thread runs it.
    accepting: Option<AbortHandle>,
    clients: Rc<Cell<usize>>,
}

impl Drop for PoolEntry {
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
        spawn_local(free_pooled_buffers());
        let apply = |plans: &mut watch::Receiver<Arc<Plan>>| {
            let plan = Arc::clone(&plans.borrow_and_update());
            self.apply(&plan);
            plan.drain
        };
        let drain = apply(&mut plans);
        // The receiver may already be gone.
        let _sent = started.send(());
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
        // Each session ends once its replies are written.
        while !self.sessions.borrow().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        crate::ferrite::drained().await;
    }

    fn apply(self: &Rc<Worker>, plan: &Plan) {
        clock::refresh();
        let mut pools = self.pools.borrow_mut();
        pools.retain(|name, entry| {
            let stays = plan
                .pools
                .iter()
                .any(|(pool, _)| pool.config.name == *name && (pool.config.protocol == entry.pool.view().config.protocol));
            if !stays {
                entry.pool.retire();
                let sessions = self.sessions.borrow();
                let served = sessions.values().filter(|(client_info, _)| client_info.pool == *name);
                served.for_each(|(_, mailbox)| mailbox.finish());
            }
            stays
        });
        for (pool_plan, listener) in &plan.pools {
            let name = &pool_plan.config.name;
            if let Some(entry) = pools.get_mut(name) {
                entry.pool.apply(Arc::clone(pool_plan));
                if !Arc::ptr_eq(&entry.listener, listener) {
                    entry.accepting.iter().for_each(AbortHandle::abort);
                    entry.accepting = self.listen(name, listener);
                    entry.listener = Arc::clone(listener);
                }
            } else {
                let entry = PoolEntry {
                    pool: self.pool(pool_plan),
                    listener: Arc::clone(listener),
                    accepting: self.listen(name, listener),
                    clients: Rc::default(),
                };
                pools.insert(name.clone(), entry);
            }
        }
        // Wake idle subscribers too, because they may have lost their permissions.
        self.sessions.borrow().values().for_each(|(_, mailbox)| mailbox.wake());
        for entry in pools.values() {
            let mirror = entry.pool.view().config.mirror.clone();
            entry.pool.set_mirror(pools.get(&mirror).map(|mirror| &mirror.pool));
            entry.pool.meter.slow.set(plan.slow.as_nanos() as u64);
            entry.pool.meter.big.set(plan.big);
        }
    }

    fn pool(&self, plan: &Arc<PoolPlan>) -> Rc<Pool> {
        let name = &plan.config.name;
        let stats = Arc::new(PoolStats::new(plan.table.commands().len()));
        let hot = Arc::new(parking_lot::Mutex::new(Sketch::default()));
        self.registry.add_pool(name, Arc::clone(&stats), Arc::clone(&hot));
        let meter = Meter::new(name, stats, Arc::clone(&self.registry), hot);
        Pool::new(Arc::clone(plan), Rc::new(meter))
    }

    fn has(&self, pool: &Rc<Pool>) -> bool {
        self.pools.borrow().values().any(|entry| Rc::ptr_eq(&entry.pool, pool))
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
        if let Some(entry) = self.pools.borrow().get(pool) {
            spawn_local(serve(
                Rc::clone(self),
                accepted,
                Rc::clone(&entry.pool),
                Rc::clone(&entry.clients),
            ));
        }
    }

    async fn watch_kills(self: Rc<Worker>) {
        loop {
            // Also check periodically, because a notification during a check is missed.
            let _called = tokio::time::timeout(Duration::from_secs(1), self.registry.kills.notified()).await;
            for (client_info, mailbox) in self.sessions.borrow().values() {
                if client_info.is_killed.load(Ordering::Relaxed) {
                    mailbox.abort();
                }
            }
        }
    }
}

/// How long unused buffers stay in the pool at most.
const BUFFER_LIFETIME: Duration = Duration::from_secs(3);

async fn free_pooled_buffers() {
    loop {
        tokio::time::sleep(BUFFER_LIFETIME).await;
        buffer_pool::clear();
    }
}

async fn accept(worker: Rc<Worker>, acceptor: Acceptor, pool: String) {
    loop {
        match acceptor.accept().await {
            Ok(accepted) => worker.distribute(&pool, accepted),
            Err(error) => {
                tracing::warn!(pool, %error, "failed to accept a connection");
                // The usual cause is too many open files, so give other connections time to close.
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
        let rejection: &[u8] = if pool.is_memcached() {
            b"SERVER_ERROR max number of clients reached\r\n"
        } else {
            b"-ERR max number of clients reached\r\n"
        };
        return accepted.reject(rejection);
    }
    let (stream, peer, local) = match accepted.register() {
        Ok(registered) => registered,
        Err(error) => return tracing::warn!(pool = pool.name(), %error, "failed to register a client connection"),
    };
    clients.set(clients.get() + 1);
    // The pool may be removed during the handshake.
    if let Some(stream) = secure(stream, &view.plan).await
        && worker.has(&pool)
    {
        drop(view);
        let client_info = worker.registry.add_client(&pool.name(), peer, local);
        let mailbox = Mailbox::new(client_info.id, Rc::clone(&pool.meter));
        worker
            .sessions
            .borrow_mut()
            .insert(client_info.id, (Arc::clone(&client_info), Rc::clone(&mailbox)));
        pool.meter.stats.clients.add(1);
        pool.meter.stats.clients_total.add(1);
        session::run(stream, &pool, &client_info, &mailbox).await;
        pool.meter.stats.clients.sub(1);
        mailbox.close();
        worker.sessions.borrow_mut().remove(&client_info.id);
        worker.registry.remove_client(client_info.id);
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
