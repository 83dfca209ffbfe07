//! Typed IDs. Zero is never a valid ID, and means "unknown" on the wire.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl $name {
            /// Returns true unless the ID is zero.
            pub fn is_some(self) -> bool {
                self.0 != 0
            }
        }
    };
}

id!(
    /** A cluster. It is chosen at random at bootstrap, and checked on every request. */
    ClusterId
);
id!(
    /** One key range `[start, end)`. */
    RegionId
);
id!(
    /** One replica of a region. An ID is never reused. */
    PeerId
);
id!(
    /** One server process with its data. */
    StoreId
);
id!(
    /** A timestamp of the TSO: 46 bits of milliseconds since 1970, 18 bits of counter. */
    Ts
);

impl Ts {
    /// The greatest timestamp. Reads at it see the latest versions.
    pub const MAX: Ts = Ts(u64::MAX);
    /// The width of the logical counter.
    pub const LOGICAL_BITS: u32 = 18;

    /// Builds a timestamp from its physical and logical parts.
    pub fn compose(physical_ms: u64, logical: u64) -> Ts {
        assert!(
            logical < 1 << Self::LOGICAL_BITS,
            "logical {logical} overflows its {} bits",
            Self::LOGICAL_BITS
        );
        Ts((physical_ms << Self::LOGICAL_BITS) | logical)
    }

    /// Milliseconds since 1970. This may be hours ahead of the clock: [`ClockMap`](crate::ClockMap) gives the time.
    pub fn physical_ms(self) -> u64 {
        self.0 >> Self::LOGICAL_BITS
    }

    /// Counter within the millisecond.
    pub fn logical(self) -> u64 {
        self.0 & ((1 << Self::LOGICAL_BITS) - 1)
    }
}
