//! One TCP connection: smoltcp's socket, and the tasks that wait for it.

use std::io::{self, ErrorKind, IoSlice};
use std::task::{Poll, Waker};
use std::time::Duration;

use base::MonoTime;
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::tcp::{CongestionControl, RecvError, Socket, SocketBuffer, State};
use smoltcp::wire::TcpSeqNumber;
use tokio::io::ReadBuf;

use crate::ip::{Ip, Key, to_ticks, window_of, with_window};

/// The size of the receive buffer and of the send buffer. It is the largest window that needs no scaling. With scaling, smoltcp
/// overestimates the window that it announced in the handshake.
const BUFFER_BYTES: usize = 65_535;
/// How long an acknowledgement waits for a reply that can carry it.
const ACK_DELAY: Duration = Duration::from_millis(2);
const KEEP_ALIVE: Duration = Duration::from_secs(30);
/// A connection fails if nothing arrives for this long, not even the answer to a keepalive probe.
const PEER_TIMEOUT: Duration = Duration::from_secs(120);

/// Who is responsible for a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The table, until the peer completes the handshake. The connection is reset at the given time.
    Handshake(MonoTime),
    /// A stream, or a listener that will return one.
    Application,
    /// The table, until the connection has closed. It is reset at the given time.
    Closing(MonoTime),
}

pub struct Flow {
    pub key: Key,
    pub is_incoming: bool,
    pub owner: Owner,
    /// The flow is in the table's queue of flows to visit.
    pub is_queued: bool,
    /// Its entry in the table's timers.
    pub timer: Option<MonoTime>,
    /// It has sent its last segment and left the table's index. Its remaining input can still be read.
    pub is_finished: bool,
    /// Holds exactly one socket.
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    reader: Option<Waker>,
    writer: Option<Waker>,
    /// The error to report if the connection ends abnormally.
    error: ErrorKind,
    /// The end of the sequence numbers sent so far, which identifies retransmissions.
    sent_end: Option<TcpSeqNumber>,
    /// The last window that the socket received was zero, so it has sent only probes since.
    is_window_closed: bool,
}

impl Flow {
    /// Returns a flow that expects the peer's SYN as its first packet.
    pub fn incoming(key: Key, deadline: MonoTime) -> Flow {
        let mut flow = Flow::new(key, true, Owner::Handshake(deadline));
        flow.socket_mut().listen(key.local_port).expect("a listener's port is not 0");
        flow
    }

    pub fn outgoing(key: Key, ip: &mut Ip) -> io::Result<Flow> {
        let mut flow = Flow::new(key, false, Owner::Application);
        let started = flow.socket_mut().connect(ip.interface.context(), key.remote, key.local_port);
        started.map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))?;
        Ok(flow)
    }

    /// Returns true if the handshake has completed and neither side has reset the connection.
    pub fn is_established(&self) -> bool {
        !matches!(
            self.socket().state(),
            State::Closed | State::Listen | State::SynSent | State::SynReceived
        )
    }

    /// Returns true if the peer has acknowledged all output and its end, or will never do so.
    pub fn is_output_complete(&self) -> bool {
        self.is_finished || self.socket().state() == State::FinWait2
    }

    pub fn on_packet(&mut self, now: MonoTime, packet: &[u8], ip: &mut Ip) {
        let changed = self.keep_window_open(packet);
        ip.receive(now, changed.as_deref().unwrap_or(packet), &mut self.sockets);
        if self.is_established() {
            self.error = ErrorKind::ConnectionReset;
        }
        self.wake_ready();
    }

    /// Runs expired timers, and sends all that the windows allow. Returns when to call it again, or `None` if the connection has
    /// ended.
    pub fn transmit(&mut self, now: MonoTime, ip: &mut Ip) -> Option<MonoTime> {
        let state = self.socket().state();
        // TIME-WAIT is skipped, because it would hold the buffers and a slot of the table. Only its acknowledgement is sent,
        // without delay. If that is lost, the peer's next FIN gets a reset.
        self.send_segments(if state == State::TimeWait { now + ACK_DELAY } else { now }, ip);
        if state != State::Closed && self.socket().state() == State::Closed {
            self.error = ErrorKind::TimedOut;
            self.wake_ready();
        }
        let deadline = match self.owner {
            Owner::Application => now + PEER_TIMEOUT,
            // As on Linux, input that will never be read resets the connection.
            Owner::Closing(_) if self.socket().can_recv() => now,
            Owner::Handshake(deadline) | Owner::Closing(deadline) => deadline,
        };
        // A socket is listening again if its SYN was invalid or the peer has reset the handshake.
        if matches!(self.socket().state(), State::Closed | State::Listen | State::TimeWait) {
            return None;
        }
        if deadline <= now {
            ip.link.stats.handshake_timeouts += u64::from(matches!(self.owner, Owner::Handshake(_)));
            self.abort();
            self.send_segments(now, ip);
            return None;
        }
        Some(
            ip.next_timer(now, &self.sockets)
                .map_or(deadline, |timer| timer.min(deadline)),
        )
    }

    pub fn poll_connected(&mut self, waker: &Waker) -> Poll<io::Result<()>> {
        match self.socket().state() {
            State::SynSent | State::SynReceived => wait(&mut self.writer, waker),
            State::Closed => Poll::Ready(Err(self.error.into())),
            _ => Poll::Ready(Ok(())),
        }
    }

    pub fn poll_read(&mut self, waker: &Waker, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket = self.sockets.get_mut::<Socket>(self.handle);
        if !socket.can_recv() {
            return match socket.peek(0) {
                Ok(_) => wait(&mut self.reader, waker),
                Err(RecvError::Finished) => Poll::Ready(Ok(())),
                Err(RecvError::InvalidState) => Poll::Ready(Err(self.error.into())),
            };
        }
        // The buffer is a ring, so its contents may be in two parts.
        while socket.can_recv() && into.remaining() > 0 {
            let copied = socket.recv(|bytes| {
                let count = bytes.len().min(into.remaining());
                into.put_slice(&bytes[..count]);
                (count, ())
            });
            copied.expect("a socket with input is readable");
        }
        Poll::Ready(Ok(()))
    }

    /// Buffers a prefix of `parts`. If the buffer is full, `waker` is woken when it has space.
    pub fn poll_write(&mut self, waker: Option<&Waker>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let socket = self.sockets.get_mut::<Socket>(self.handle);
        match socket.state() {
            State::Established | State::CloseWait => {}
            State::Closed => return Poll::Ready(Err(self.error.into())),
            _ => return Poll::Ready(Err(ErrorKind::BrokenPipe.into())),
        }
        if !socket.can_send() {
            return waker.map_or(Poll::Pending, |waker| wait(&mut self.writer, waker));
        }
        let mut total = 0;
        for part in parts {
            let count = socket.send_slice(part).expect("the state allows sending");
            total += count;
            if count < part.len() {
                break;
            }
        }
        Poll::Ready(Ok(total))
    }

    /// Ends the output after the buffered bytes.
    pub fn close(&mut self) {
        self.socket_mut().close();
        self.wake_ready();
    }

    /// Discards the output, and sends a reset with the next [`Flow::transmit`].
    pub fn abort(&mut self) {
        self.socket_mut().abort();
        self.error = ErrorKind::ConnectionAborted;
        self.wake_ready();
    }

    fn new(key: Key, is_incoming: bool, owner: Owner) -> Flow {
        let buffer = || SocketBuffer::new(vec![0; BUFFER_BYTES]);
        let mut socket = Socket::new(buffer(), buffer());
        socket.set_nagle_enabled(false);
        socket.set_congestion_control(CongestionControl::Reno);
        socket.set_ack_delay(Some(to_ticks(ACK_DELAY)));
        socket.set_keep_alive(Some(to_ticks(KEEP_ALIVE)));
        socket.set_timeout(Some(to_ticks(PEER_TIMEOUT)));
        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        Flow {
            key,
            is_incoming,
            owner,
            is_queued: false,
            timer: None,
            is_finished: false,
            handle: sockets.add(socket),
            sockets,
            reader: None,
            writer: None,
            error: ErrorKind::ConnectionRefused,
            sent_end: None,
            is_window_closed: false,
        }
    }

    fn socket(&self) -> &Socket<'static> {
        self.sockets.get(self.handle)
    }

    fn socket_mut(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Returns a copy of `packet` with the smallest open window, if it withdraws the window from segments that are in flight.
    ///
    /// Linux does that when it drops a segment for lack of memory, and sends no update afterwards. At a zero window, smoltcp
    /// stops its retransmission timer, and does not start it again. With this one it keeps retransmitting, which also probes the
    /// window.
    fn keep_window_open(&mut self, packet: &[u8]) -> Option<Vec<u8>> {
        let (acknowledged, window) = window_of(packet)?;
        let is_withdrawn = window == 0 && !self.is_window_closed && self.sent_end.is_some_and(|end| acknowledged < end);
        self.is_window_closed = window == 0 && !is_withdrawn;
        is_withdrawn.then(|| with_window(packet, 1))
    }

    fn send_segments(&mut self, now: MonoTime, ip: &mut Ip) {
        while let Some((start, len)) = ip.send(now, &mut self.sockets) {
            // A keepalive probe repeats one byte that was already acknowledged.
            let is_idle = matches!(self.socket().state(), State::Established | State::CloseWait | State::FinWait2);
            if len == 0 || (is_idle && self.socket().send_queue() == 0) {
                continue;
            }
            let sent_end = self.sent_end.unwrap_or(start);
            ip.link.stats.retransmissions += u64::from(start < sent_end);
            self.sent_end = Some(sent_end.max(start + len));
        }
    }

    /// Wakes the tasks whose operation would no longer wait.
    fn wake_ready(&mut self) {
        let socket = self.sockets.get::<Socket>(self.handle);
        let is_readable = socket.can_recv() || !socket.may_recv();
        let is_writable = socket.can_send() || !socket.may_send();
        let ready = [self.reader.take_if(|_| is_readable), self.writer.take_if(|_| is_writable)];
        ready.into_iter().flatten().for_each(Waker::wake);
    }
}

/// Stores `waker` in `slot`.
pub fn wait<T>(slot: &mut Option<Waker>, waker: &Waker) -> Poll<T> {
    if !slot.as_ref().is_some_and(|known| known.will_wake(waker)) {
        *slot = Some(waker.clone());
    }
    Poll::Pending
}
