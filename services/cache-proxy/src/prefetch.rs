//! Memory prefetching. Between two iterations of the event loop, the kernel copies more bytes than the CPU's L1 and L2 caches
//! hold. Without prefetching, each request would miss the cache three times in a row: on its record, its queue slot and its
//! header.

#![allow(unsafe_code)] // the intrinsic has no safe wrapper

/// How many requests or replies ahead to prefetch.
pub const AHEAD: usize = 4;

/// Prefetches the element `count` positions after `from`. The address need not be valid.
#[inline(always)]
pub fn prefetch<T>(from: *const T, count: usize) {
    let at = from.wrapping_add(count);
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every x86-64 CPU has this instruction. It is only a hint: it returns nothing and never faults, whatever the
    // address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _no_hint = at;
}
