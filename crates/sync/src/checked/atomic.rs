//! Loom's atomics, with orderings that a model can relax for one source file.

use std::panic::Location;
pub use std::sync::atomic::Ordering;

macro_rules! atomic {
    ($name:ident($value:ty): $($update:ident)*) => {
        #[derive(Debug)]
        pub struct $name(loom::sync::atomic::$name);

        impl Default for $name {
            fn default() -> $name {
                $name::new(Default::default())
            }
        }

        impl $name {
            pub fn new(value: $value) -> $name {
                let atomic = loom::sync::atomic::$name::new(value);
                // Loom hides an overwritten value from a `SeqCst` load only if that value was stored with `SeqCst` too.
                atomic.store(value, Ordering::SeqCst);
                $name(atomic)
            }

            #[track_caller]
            pub fn load(&self, order: Ordering) -> $value {
                self.0.load(effective(order))
            }

            #[track_caller]
            pub fn store(&self, value: $value, order: Ordering) {
                self.0.store(value, effective(order));
            }

            #[track_caller]
            pub fn compare_exchange(&self, old: $value, new: $value, set: Ordering, get: Ordering) -> Result<$value, $value> {
                self.0.compare_exchange(old, new, effective(set), effective(get))
            }

            $(
                #[track_caller]
                pub fn $update(&self, value: $value, order: Ordering) -> $value {
                    self.0.$update(value, effective(order))
                }
            )*
        }
    };
}

atomic!(AtomicBool(bool): swap);
atomic!(AtomicU8(u8): swap);
atomic!(AtomicU32(u32): swap fetch_add);
atomic!(AtomicU64(u64): swap fetch_add fetch_sub fetch_max fetch_or);
atomic!(AtomicUsize(usize): swap fetch_add fetch_sub);

#[track_caller]
pub fn fence(order: Ordering) {
    if effective(order) != Ordering::Relaxed {
        loom::sync::atomic::fence(order);
    }
}

#[track_caller]
fn effective(order: Ordering) -> Ordering {
    match super::RELAXED_FILE.get() {
        Some(file) if Location::caller().file().ends_with(file) => Ordering::Relaxed,
        _ => order,
    }
}
