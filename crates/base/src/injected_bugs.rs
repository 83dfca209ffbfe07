//! Injected bugs, which are enabled by name to show that the simulator detects them.
//!
//! A crate declares its bugs with [`injected_bugs!`](crate::injected_bugs!), and calls `on` where each one takes effect. They are
//! compiled in only with debug assertions, so optimized builds contain none. A cargo feature would instead make the server and the
//! simulator compile each of these crates separately.

use std::cell::Cell;

thread_local!(static INJECTED: Cell<Option<&'static str>> = const { Cell::new(None) });

/// Enables the named bug on this thread, and disables any other.
pub fn inject(name: Option<&'static str>) {
    INJECTED.set(name);
}

/// Whether the named bug is enabled on this thread.
pub fn is_injected(name: &str) -> bool {
    INJECTED.get() == Some(name)
}

/// Declares a crate's injected bugs and their names:
/// `injected_bugs! { /// doc… pub enum Bug { /// doc… AckBeforeFsync = "ack-before-fsync", } }`.
#[macro_export]
macro_rules! injected_bugs {
    ($(#[doc = $doc:literal])* pub enum Bug { $($(#[doc = $line:literal])* $bug:ident = $name:literal,)* }) => {
        $(#[doc = $doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[doc = $line])* $bug,)*
        }

        impl Bug {
            pub const ALL: &'static [Bug] = &[$(Bug::$bug),*];

            /// Returns the name that enables the bug.
            pub fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $name,)*
                }
            }
        }

        /// Whether the bug is enabled. Always false without debug assertions.
        #[inline(always)]
        pub(crate) fn on(bug: Bug) -> bool {
            cfg!(debug_assertions) && $crate::injected_bugs::is_injected(bug.name())
        }
    };
}
