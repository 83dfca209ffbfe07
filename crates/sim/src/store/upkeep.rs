//! The background work of the real engine, which has no threads in the simulator.

use engine::Cf;

use super::Store;

/// The engine's background threads look for work once in this many Raft ticks, which is a second.
const ENGINE_TICKS: u64 = 10;

impl Store {
    pub(super) fn tick_engine(&mut self) {
        let Some(engine) = self.data.real_engine().filter(|_| self.ticks.is_multiple_of(ENGINE_TICKS)) else {
            return;
        };
        engine.tick().unwrap_or_else(|error| self.stop(&error));
        for (cf, site) in [
            (Cf::Write, "txn_data_in_three_levels"),
            (Cf::RawDefault, "raw_data_in_three_levels"),
        ] {
            let levels = engine.level_bytes(cf).into_iter().filter(|&bytes| bytes > 0);
            self.counts.add_many(site, u64::from(levels.count() >= 3));
        }
    }

    /// Compacts the engine keys `[start, end)` into the bottom level.
    pub fn compact_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        let compacted = self.data.engine.compact_range(cf, start, end);
        compacted.unwrap_or_else(|error| self.stop(&error));
        self.counts.add("range_compacted");
    }
}
