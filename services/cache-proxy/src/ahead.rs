//! Memory that is asked for before it is needed. Between two turns of a thread the system moves more bytes than the processor's nearer caches
//! hold, so that a request would otherwise wait for its own record, for its place in a queue and for its header, one after the other.

#![allow(unsafe_code)] // the instruction has no safe name

/// How many requests or replies before its use something is asked for.
pub const AHEAD: usize = 4;

/// Asks for what lies so many of its kind behind `from`. That may be anywhere.
#[inline(always)]
pub fn prefetch<T>(from: *const T, count: usize) {
    let at = from.wrapping_add(count);
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every such processor has the instruction. It is a hint: it yields nothing and faults at no address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _no_hint = at;
}
