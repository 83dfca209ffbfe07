//! Replies to `stats`: the proxy's own statistics, or the sums over all servers.

use bytes::Bytes;

use super::binary::{Reply, STATUS_FAILED, packet};
use crate::pool::{Pool, View};
use crate::resp::number;

/// The opcode of `stats` in the binary protocol.
pub const OPCODE: u8 = 0x10;

/// Statistics that cannot be summed. The first server's value is used.
const SINGLE: [&[u8]; 4] = [b"pid", b"uptime", b"time", b"pointer_size"];

/// Names with their values.
pub type Statistics<'a> = Vec<(&'a [u8], Vec<u8>)>;

/// Returns the proxy's own statistics.
pub fn own(pool: &Pool, view: &View) -> Statistics<'static> {
    let pools = pool.meter.registry.pools();
    let thread_stats = pools.iter().filter(|(name, _)| *name == view.config.name);
    let sum = |of: fn(&crate::meter::PoolStats) -> u64| thread_stats.clone().map(|(_, stats)| of(stats)).sum::<u64>();
    let statistics: [(&[u8], u64); 7] = [
        (b"pid", u64::from(std::process::id())),
        (b"time", base::WallTime::now().seconds()),
        (b"curr_connections", sum(|stats| stats.clients.get())),
        (b"total_connections", sum(|stats| stats.clients_total.get())),
        (b"bytes_read", sum(|stats| stats.bytes_in.get())),
        (b"bytes_written", sum(|stats| stats.bytes_out.get())),
        (b"servers", view.nodes.len() as u64),
    ];
    statistics.map(|(name, value)| (name, value.to_string().into_bytes())).into()
}

/// Combines the servers' text replies. Integers are summed, and other values come from the first server.
pub fn sum(answers: &[Bytes]) -> Statistics<'_> {
    let mut sums = Statistics::new();
    for line in answers.iter().flat_map(|answer| answer.split(|byte| *byte == b'\n')) {
        let mut words = line.trim_ascii_end().splitn(3, |byte| *byte == b' ').skip(1);
        let (Some(name), Some(value)) = (words.next(), words.next()) else {
            continue;
        };
        match sums.iter_mut().find(|(known, _)| *known == name) {
            None => sums.push((name, value.to_vec())),
            Some((_, sum)) => {
                if !SINGLE.contains(&name)
                    && let (Some(before), Some(more)) = (number(sum), number(value))
                {
                    *sum = before.saturating_add(more).to_string().into_bytes();
                }
            }
        }
    }
    sums
}

/// Encodes the reply as text, or as binary packets if `opaque` is set.
pub fn encode(statistics: &Statistics<'_>, opaque: Option<u32>) -> Vec<u8> {
    let Some(opaque) = opaque else {
        let lines = statistics
            .iter()
            .map(|(name, value)| [&b"STAT "[..], name, b" ", value, b"\r\n"].concat());
        return lines.chain([b"END\r\n".to_vec()]).flatten().collect();
    };
    let packets = statistics.iter().map(|(name, value)| {
        let reply = Reply {
            opcode: OPCODE,
            opaque,
            key: name,
            value,
            ..Reply::default()
        };
        reply.to_bytes()
    });
    packets.chain([packet(OPCODE, 0, opaque, b"")]).flatten().collect()
}

/// Converts a server's text error for a client of the binary protocol.
pub fn failure(error: &[u8], opaque: u32) -> Vec<u8> {
    packet(OPCODE, STATUS_FAILED, opaque, error.trim_ascii_end())
}
