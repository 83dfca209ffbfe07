//! What the client of a connection is subscribed to, as far as the server has told.

use base::MonoTime;

use super::Conn;
use crate::clock;
use crate::resp::number;

/// Counts of the server, and confirmations that it still owes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subscriptions {
    /// Channels and patterns.
    plain: i64,
    /// Sharded channels, which are counted apart.
    sharded: i64,
    joins_owed: i64,
    leaves_owed: i64,
    /// `MONITOR` was asked for, which nothing confirms and nothing ends.
    is_monitor: bool,
    /// When the server spoke last, or was asked while it owed nothing.
    heard: MonoTime,
}

impl Subscriptions {
    /// `command` is sent with so many channels. None: it leaves all, or it is `MONITOR`.
    pub fn ask(&mut self, command: &str, channels: usize) {
        if !self.is_owed() {
            self.heard = clock::now();
        }
        let channels = channels.max(1) as i64;
        match command {
            "monitor" => self.is_monitor = true,
            _ if command.ends_with("unsubscribe") => self.leaves_owed += channels,
            _ => self.joins_owed += channels,
        }
    }

    /// Takes what a frame of the server tells.
    pub fn note(&mut self, frame: &[u8]) {
        self.heard = clock::now();
        if frame.first() == Some(&b'-') {
            // It stands for all confirmations of a request.
            (self.joins_owed, self.leaves_owed, self.is_monitor) = (0, 0, false);
        }
        let Some((kind, count)) = confirmation(frame) else { return };
        let (counted, owed) = match kind {
            b"" | b"p" => (&mut self.plain, &mut self.joins_owed),
            b"s" => (&mut self.sharded, &mut self.joins_owed),
            b"un" | b"pun" => (&mut self.plain, &mut self.leaves_owed),
            b"sun" => (&mut self.sharded, &mut self.leaves_owed),
            _ => return,
        };
        *counted = count;
        *owed = (*owed - 1).max(0);
    }

    /// Whether there is one, or may be soon.
    pub fn is_any(&self) -> bool {
        self.is_monitor || self.is_owed() || self.plain + self.sharded > 0
    }

    /// Whether confirmations are on their way.
    pub fn is_owed(&self) -> bool {
        self.joins_owed + self.leaves_owed > 0
    }

    /// Since when the server is silent although it owes confirmations; `None` if it owes none.
    pub fn silent_since(&self) -> Option<MonoTime> {
        self.is_owed().then_some(self.heard)
    }
}

impl Conn {
    /// Whether the client is subscribed to a sharded channel, or may be soon.
    pub fn has_sharded_channels(&self) -> bool {
        let subscriptions = self.subscriptions.get();
        subscriptions.sharded > 0 || subscriptions.joins_owed > 0
    }
}

/// What stands before `subscribe` in the first word of a frame, and the number at its end.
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
    fn sharded_channels_are_counted_apart_and_nothing_is_over_while_a_confirmation_is_owed() {
        let mut subscriptions = Subscriptions::default();
        let mut after = |asked: &[(&str, usize)], frames: &[(&str, i64)]| {
            asked
                .iter()
                .for_each(|(command, channels)| subscriptions.ask(command, *channels));
            for (kind, count) in frames {
                subscriptions.note(format!("*3\r\n${}\r\n{kind}\r\n$3\r\na:9\r\n:{count}\r\n", kind.len()).as_bytes());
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
        subscriptions.note(b"-MOVED 1 a:1\r\n");
        assert!(!subscriptions.is_any());
        subscriptions.ask("monitor", 0);
        assert!(subscriptions.is_any() && !subscriptions.is_owed());
    }
}
