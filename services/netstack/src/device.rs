//! The interface to a network device, and the queue of frames that wait for it.

/// An Ethernet address.
pub type Mac = [u8; 6];

/// The longest frame that the stack sends: an Ethernet header and an MTU of 1,500 bytes.
pub const FRAME_MAX: usize = 1514;

/// A polled Ethernet device. No method waits for the network.
pub trait Device {
    /// Passes a burst of received frames to `on_frame`, and returns their number.
    fn receive(&mut self, on_frame: impl FnMut(&[u8])) -> usize;

    /// Sends a prefix of `frames`, and returns its length. 0 means that the device is full.
    fn send<'a>(&mut self, frames: impl Iterator<Item = &'a [u8]>) -> usize;

    /// Returns a recent sample of the device's counters. The polling thread calls it, so it must not wait for the device.
    fn stats(&mut self) -> DeviceStats;
}

/// The counters of a device.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeviceStats {
    /// The size of the pool of packet buffers.
    pub buffers: u64,
    pub buffers_free: u64,
    /// Frames that the device reports as lost, in either direction.
    pub dropped: u64,
    pub is_link_up: bool,
}

/// A queue of frames in one allocation.
#[derive(Default)]
pub struct Frames {
    bytes: Vec<u8>,
    /// The start and end of each frame in `bytes`.
    bounds: Vec<(usize, usize)>,
    /// The number of frames that were removed from the front.
    removed: usize,
}

impl Frames {
    pub fn len(&self) -> usize {
        self.bounds.len() - self.removed
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.bounds[self.removed..]
            .iter()
            .map(|&(start, end)| &self.bytes[start..end])
    }

    /// Appends a frame of zeros, and returns it.
    pub fn push(&mut self, len: usize) -> &mut [u8] {
        let start = self.bytes.len();
        self.bytes.resize(start + len, 0);
        self.bounds.push((start, start + len));
        &mut self.bytes[start..]
    }

    pub fn last_mut(&mut self) -> &mut [u8] {
        let (start, _) = self.bounds.last().expect("the caller has pushed a frame");
        &mut self.bytes[*start..]
    }

    /// Removes the last frame.
    pub fn pop(&mut self) -> Vec<u8> {
        let (start, _) = self.bounds.pop().expect("the caller has pushed a frame");
        self.bytes.split_off(start)
    }

    /// Removes the first `count` frames.
    pub fn advance(&mut self, count: usize) {
        assert!(count <= self.len());
        self.removed += count;
        if self.is_empty() {
            self.bytes.clear();
            self.bounds.clear();
            self.removed = 0;
        }
    }
}
