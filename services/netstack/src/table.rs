//! The connection table: finds the connection of each packet, accepts and limits new connections, and runs timers.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddrV4;
use std::ops::RangeInclusive;
use std::task::{Poll, Waker};
use std::time::Duration;

use base::MonoTime;
use smoltcp::iface::SocketSet;

use crate::Config;
use crate::flow::{Flow, Owner, wait};
use crate::ip::{self, Content, Ip, Key};
use crate::stats::{DropReason, Stats};

/// How long a client may take to complete its handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may take to deliver its output and close, after the application has dropped it.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=65_535;
/// [`Table::transmit`] visits no further flows once this many frames wait for the device.
const TRANSMIT_FRAMES_MAX: usize = 256;

/// The index of a flow. It is valid until the application calls [`Table::release`].
pub type FlowId = usize;

/// The whole state of a stack.
pub struct Table {
    pub ip: Ip,
    flows: Vec<Option<Flow>>,
    vacant: Vec<FlowId>,
    /// The flows that have not finished.
    index: HashMap<Key, FlowId>,
    /// The flows that may have something to send, each at most once.
    queue: VecDeque<FlowId>,
    /// At most one entry for each flow. An entry may be earlier than necessary, so that few packets have to move it.
    timers: BTreeSet<(MonoTime, FlowId)>,
    listeners: HashMap<u16, Backlog>,
    incoming: usize,
    outgoing: usize,
    connections_max: usize,
    /// Counts through the ephemeral ports.
    port_cursor: usize,
    /// The time of the last [`Table::transmit`].
    now: MonoTime,
    is_closed: bool,
    /// Woken when the application creates work.
    driver: Option<Waker>,
    #[cfg(test)]
    pub visits: usize,
}

/// The established connections of a listener that it has not returned yet. `connections_max` bounds them.
#[derive(Default)]
struct Backlog {
    flows: VecDeque<FlowId>,
    acceptor: Option<Waker>,
}

impl Table {
    pub fn new(config: &Config) -> Table {
        Table {
            ip: Ip::new(config),
            flows: Vec::new(),
            vacant: Vec::new(),
            index: HashMap::new(),
            queue: VecDeque::new(),
            timers: BTreeSet::new(),
            listeners: HashMap::new(),
            incoming: 0,
            outgoing: 0,
            connections_max: config.connections_max,
            port_cursor: usize::from(config.seed as u16),
            now: MonoTime(0),
            is_closed: false,
            driver: None,
            #[cfg(test)]
            visits: 0,
        }
    }

    pub fn stats(&self) -> Stats {
        let mut stats = self.ip.link.stats;
        stats.connections = (self.incoming + self.outgoing) as u64;
        stats
    }

    /// Processes a received frame. Returns true if it belongs to a connection.
    pub fn on_frame(&mut self, now: MonoTime, frame: &[u8]) -> bool {
        self.ip.link.stats.frames_received += 1;
        self.dispatch(now, frame).unwrap_or_else(|reason| {
            self.ip.link.stats.count_drops(reason, 1);
            false
        })
    }

    /// Runs expired timers, and adds the segments of queued flows to the link's output.
    pub fn transmit(&mut self, now: MonoTime) {
        self.now = now;
        self.ip.link.maybe_sweep(now);
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.set_timer(id, None);
            self.enqueue(id);
        }
        while self.ip.link.output.len() < TRANSMIT_FRAMES_MAX
            && let Some(id) = self.queue.pop_front()
        {
            #[cfg(test)]
            {
                self.visits += 1;
            }
            let flow = self.flows[id].as_mut().expect("a queued flow exists");
            flow.is_queued = false;
            match flow.transmit(now, &mut self.ip) {
                Some(at) if flow.timer.is_some_and(|timer| timer <= at) => {}
                Some(at) => self.set_timer(id, Some(at)),
                None => self.finish(id),
            }
        }
    }

    /// Ready if [`Table::transmit`] has work that no timer causes.
    pub fn poll_work(&mut self, waker: &Waker) -> Poll<()> {
        if self.queue.is_empty() {
            wait(&mut self.driver, waker)
        } else {
            Poll::Ready(())
        }
    }

    /// Opens a port, and returns its number. 0 selects a free one.
    pub fn listen(&mut self, port: u16) -> io::Result<u16> {
        let port = if port == 0 { self.free_port(None)? } else { port };
        if self.listeners.contains_key(&port) {
            return Err(ErrorKind::AddrInUse.into());
        }
        self.listeners.insert(port, Backlog::default());
        Ok(port)
    }

    /// Closes a port, and the connections that were not accepted.
    pub fn unlisten(&mut self, port: u16) {
        for id in self.listeners.remove(&port).unwrap_or_default().flows {
            self.release(id);
        }
    }

    pub fn poll_accept(&mut self, waker: &Waker, port: u16) -> Poll<FlowId> {
        let backlog = self.listeners.get_mut(&port).expect("the caller holds the listener");
        match backlog.flows.pop_front() {
            Some(id) => Poll::Ready(id),
            None => wait(&mut backlog.acceptor, waker),
        }
    }

    /// Starts a handshake.
    pub fn connect(&mut self, remote: SocketAddrV4) -> io::Result<FlowId> {
        if self.is_closed {
            return Err(ErrorKind::NetworkDown.into());
        }
        if self.ip.link.next_hop(*remote.ip()).is_none() {
            let message = format!(
                "no route to {}: expected another host in the subnet, or a gateway",
                remote.ip()
            );
            return Err(io::Error::new(ErrorKind::NetworkUnreachable, message));
        }
        if self.outgoing >= self.connections_max {
            let message = format!("the limit of {} outgoing connections is reached", self.connections_max);
            return Err(io::Error::new(ErrorKind::QuotaExceeded, message));
        }
        let local_port = self.free_port(Some(remote))?;
        let flow = Flow::outgoing(Key { local_port, remote }, &mut self.ip)?;
        Ok(self.insert(flow))
    }

    pub fn flow(&mut self, id: FlowId) -> &mut Flow {
        self.flows[id].as_mut().expect("a flow exists until it is released")
    }

    /// Makes the next [`Table::transmit`] visit a flow.
    pub fn enqueue(&mut self, id: FlowId) {
        let flow = self.flow(id);
        if !flow.is_queued && !flow.is_finished {
            flow.is_queued = true;
            self.queue.push_back(id);
            if let Some(driver) = self.driver.take() {
                driver.wake();
            }
        }
    }

    /// Takes a flow from the application, and closes it in the background.
    pub fn release(&mut self, id: FlowId) {
        let deadline = self.now + CLOSE_TIMEOUT;
        let flow = self.flow(id);
        if flow.is_finished {
            return self.remove(id);
        }
        flow.owner = Owner::Closing(deadline);
        flow.close();
        self.enqueue(id);
    }

    /// Rejects new connections, and applies `end` to the open ones.
    pub fn close_all(&mut self, end: fn(&mut Flow)) {
        self.is_closed = true;
        for id in 0..self.flows.len() {
            if let Some(flow) = self.flows[id].as_mut().filter(|flow| !flow.is_output_complete()) {
                end(flow);
                self.enqueue(id);
            }
        }
    }

    /// Returns true if no connection has output left to deliver. It visits every flow.
    pub fn is_drained(&self) -> bool {
        self.flows.iter().flatten().all(Flow::is_output_complete)
    }

    fn dispatch(&mut self, now: MonoTime, frame: &[u8]) -> Result<bool, DropReason> {
        let Some(packet) = self.ip.link.receive(now, frame)? else {
            return Ok(false);
        };
        let id = match ip::check(packet, self.ip.link.address())? {
            Content::Tcp { key, is_syn } => match self.index.get(&key) {
                Some(id) => Some(*id),
                None if is_syn => self.admit(now, key)?,
                None => None,
            },
            Content::Icmp => None,
        };
        let Some(id) = id else {
            self.ip.receive(now, packet, &mut SocketSet::new(Vec::new()));
            return Ok(false);
        };
        let flow = self.flows[id].as_mut().expect("an indexed flow exists");
        flow.on_packet(now, packet, &mut self.ip);
        if matches!(flow.owner, Owner::Handshake(_)) && flow.is_established() {
            match self.listeners.get_mut(&flow.key.local_port) {
                Some(backlog) => {
                    flow.owner = Owner::Application;
                    backlog.flows.push_back(id);
                    backlog.acceptor.take().into_iter().for_each(Waker::wake);
                }
                None => flow.abort(),
            }
        }
        self.enqueue(id);
        Ok(true)
    }

    /// Creates the flow for a SYN. Returns `None` if the connection must be reset.
    fn admit(&mut self, now: MonoTime, key: Key) -> Result<Option<FlowId>, DropReason> {
        self.ip.link.next_hop(*key.remote.ip()).ok_or(DropReason::Unreachable)?;
        if self.is_closed || !self.listeners.contains_key(&key.local_port) {
            return Ok(None);
        }
        if self.incoming >= self.connections_max {
            self.ip.link.stats.connections_rejected += 1;
            return Ok(None);
        }
        Ok(Some(self.insert(Flow::incoming(key, now + HANDSHAKE_TIMEOUT))))
    }

    /// Returns the next ephemeral port that has no listener and no connection to `remote`.
    fn free_port(&mut self, remote: Option<SocketAddrV4>) -> io::Result<u16> {
        for _ in EPHEMERAL_PORTS {
            self.port_cursor = (self.port_cursor + 1) % EPHEMERAL_PORTS.len();
            let local_port = EPHEMERAL_PORTS.start() + self.port_cursor as u16;
            let is_connected = remote.is_some_and(|remote| self.index.contains_key(&Key { local_port, remote }));
            if !is_connected && !self.listeners.contains_key(&local_port) {
                return Ok(local_port);
            }
        }
        Err(io::Error::new(ErrorKind::AddrNotAvailable, "all local ports are in use"))
    }

    fn count_of(&mut self, is_incoming: bool) -> &mut usize {
        if is_incoming { &mut self.incoming } else { &mut self.outgoing }
    }

    fn insert(&mut self, flow: Flow) -> FlowId {
        let id = self.vacant.pop().unwrap_or_else(|| {
            self.flows.push(None);
            self.flows.len() - 1
        });
        *self.count_of(flow.is_incoming) += 1;
        assert!(self.index.insert(flow.key, id).is_none(), "two flows have the same key");
        self.flows[id] = Some(flow);
        self.enqueue(id);
        id
    }

    fn set_timer(&mut self, id: FlowId, at: Option<MonoTime>) {
        if let Some(old) = std::mem::replace(&mut self.flow(id).timer, at) {
            self.timers.remove(&(old, id));
        }
        self.timers.extend(at.map(|at| (at, id)));
    }

    /// Stops passing packets to a flow. It is removed once the application has released it.
    fn finish(&mut self, id: FlowId) {
        self.set_timer(id, None);
        let flow = self.flows[id].as_mut().expect("the caller has just visited the flow");
        flow.is_finished = true;
        self.index.remove(&flow.key);
        if flow.owner != Owner::Application {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: FlowId) {
        let flow = self.flows[id].take().expect("a flow is removed once");
        assert!(flow.is_finished && !flow.is_queued && flow.timer.is_none());
        *self.count_of(flow.is_incoming) -= 1;
        self.vacant.push(id);
    }
}
