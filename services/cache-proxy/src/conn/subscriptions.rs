//! Tracks the subscriptions of a connection from the server's confirmations.

use base::MonoTime;

use super::Conn;
use crate::clock;
use crate::resp::number;

/// The server's subscription counts, and the confirmations that are outstanding.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subscriptions {
    /// Channels and patterns.
    plain: i64,
    /// Sharded channels, which Redis counts separately.
    sharded: i64,
    pending_subscribes: i64,
    pending_unsubscribes: i64,
    /// `MONITOR` was sent. It has no confirmation and never ends.
    is_monitor: bool,
    /// When the last frame arrived, or when a request was sent with no confirmation outstanding.
    last_activity: MonoTime,
}

impl Subscriptions {
    /// Records that `command` was sent with `channels` channels. Zero means that it unsubscribes from all, or is `MONITOR`.
    pub fn on_request(&mut self, command: &str, channels: usize) {
        if !self.awaits_confirmations() {
            self.last_activity = clock::now();
        }
        let channels = channels.max(1) as i64;
        match command {
            "monitor" => self.is_monitor = true,
            _ if command.ends_with("unsubscribe") => self.pending_unsubscribes += channels,
            _ => self.pending_subscribes += channels,
        }
    }

    /// Updates the counts from a frame of the server.
    pub fn on_frame(&mut self, frame: &[u8]) {
        self.last_activity = clock::now();
        if frame.first() == Some(&b'-') {
            // An error replaces all confirmations of a request.
            (self.pending_subscribes, self.pending_unsubscribes, self.is_monitor) = (0, 0, false);
        }
        let Some((kind, count)) = confirmation(frame) else { return };
        let (counted, pending) = match kind {
            b"" | b"p" => (&mut self.plain, &mut self.pending_subscribes),
            b"s" => (&mut self.sharded, &mut self.pending_subscribes),
            b"un" | b"pun" => (&mut self.plain, &mut self.pending_unsubscribes),
            b"sun" => (&mut self.sharded, &mut self.pending_unsubscribes),
            _ => return,
        };
        *counted = count;
        *pending = (*pending - 1).max(0);
    }

    /// Returns true if there is a subscription, or a request for one is in flight.
    pub fn is_any(&self) -> bool {
        self.is_monitor || self.awaits_confirmations() || self.plain + self.sharded > 0
    }

    /// Returns true if confirmations are outstanding.
    pub fn awaits_confirmations(&self) -> bool {
        self.pending_subscribes + self.pending_unsubscribes > 0
    }

    /// Returns since when the server has sent nothing, or `None` if no confirmation is outstanding.
    pub fn unconfirmed_since(&self) -> Option<MonoTime> {
        self.awaits_confirmations().then_some(self.last_activity)
    }
}

impl Conn {
    /// Returns true if the client is subscribed to a sharded channel, or may be soon.
    pub fn has_sharded_channels(&self) -> bool {
        let subscriptions = self.subscriptions.get();
        subscriptions.sharded > 0 || subscriptions.pending_subscribes > 0
    }
}

/// Returns the prefix before `subscribe` in a frame's first element, and the count at the end of the frame.
fn confirmation(frame: &[u8]) -> Option<(&[u8], i64)> {
    let mut lines = frame.split(|byte| *byte == b'\n');
    let kind = lines.nth(2)?.strip_suffix(b"subscribe\r")?;
    let last = frame.strip_suffix(b"\r\n")?.rsplit(|byte| *byte == b'\n').next()?;
    Some((kind, number(last.strip_prefix(b":")?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_last_until_all_confirmations_arrive() {
        let mut subscriptions = Subscriptions::default();
        let mut after = |asked: &[(&str, usize)], frames: &[(&str, i64)]| {
            asked
                .iter()
                .for_each(|(command, channels)| subscriptions.on_request(command, *channels));
            for (kind, count) in frames {
                subscriptions.on_frame(format!("*3\r\n${}\r\n{kind}\r\n$3\r\na:9\r\n:{count}\r\n", kind.len()).as_bytes());
            }
            subscriptions.is_any()
        };
        assert!(!after(&[], &[]));
        assert!(after(
            &[("subscribe", 1), ("ssubscribe", 1)],
            &[("subscribe", 1), ("ssubscribe", 1)]
        ));
        assert!(after(&[("sunsubscribe", 1)], &[("sunsubscribe", 0)]));
        assert!(after(&[("unsubscribe", 0), ("psubscribe", 1)], &[("unsubscribe", 0)]));
        assert!(after(&[], &[("message", 0), ("psubscribe", 1)]));
        assert!(!after(&[("punsubscribe", 0)], &[("punsubscribe", 0)]));
        assert!(after(&[("unsubscribe", 2)], &[("unsubscribe", 0)]));
        assert!(!after(&[], &[("unsubscribe", 0)]));
        assert!(after(&[("ssubscribe", 2)], &[]));
        subscriptions.on_frame(b"-MOVED 1 a:1\r\n");
        assert!(!subscriptions.is_any());
        subscriptions.on_request("monitor", 0);
        assert!(subscriptions.is_any() && !subscriptions.awaits_confirmations());
    }
}
