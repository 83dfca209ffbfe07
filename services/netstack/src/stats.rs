//! The stack's counters.

use crate::device::DeviceStats;

/// Why the stack discarded a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// It is for another host, is an IP fragment, or uses a protocol other than ARP, ICMP and TCP over IPv4.
    Unsupported,
    /// It is truncated or has an invalid header.
    Malformed,
    /// Its IP or TCP checksum is wrong.
    Checksum,
    /// Its destination has no route or does not answer ARP requests.
    Unreachable,
    /// The device did not accept it in time.
    QueueFull,
}

impl DropReason {
    pub const ALL: [DropReason; 5] = [
        DropReason::Unsupported,
        DropReason::Malformed,
        DropReason::Checksum,
        DropReason::Unreachable,
        DropReason::QueueFull,
    ];

    /// The value of a metric's label.
    pub fn name(self) -> &'static str {
        match self {
            DropReason::Unsupported => "unsupported",
            DropReason::Malformed => "malformed",
            DropReason::Checksum => "checksum",
            DropReason::Unreachable => "unreachable",
            DropReason::QueueFull => "queue_full",
        }
    }
}

/// Totals since the start, and current levels.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub frames_received: u64,
    pub frames_sent: u64,
    /// TCP segments that were sent again.
    pub retransmissions: u64,
    /// Current connections in both directions, including half-open and closing ones.
    pub connections: u64,
    /// Incoming connections that were reset because the table was full.
    pub connections_rejected: u64,
    /// Incoming connections whose handshake did not complete in time.
    pub handshake_timeouts: u64,
    /// A recent sample of the device's counters.
    pub device: DeviceStats,
    drops: [u64; DropReason::ALL.len()],
}

impl Stats {
    /// Returns the number of frames that were discarded for `reason`.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.drops[reason as usize]
    }

    pub(crate) fn count_drops(&mut self, reason: DropReason, count: usize) {
        self.drops[reason as usize] += count as u64;
    }
}
