//! The `ferrite` binary. All logic is in the library.

use std::process::ExitCode;

#[cfg(all(target_os = "linux", not(feature = "posix")))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The jemalloc settings.
///
/// Heap profiling is built in but inactive until `/debug/pprof/heap` enables it. It then samples about one allocation per 512
/// KiB. A background thread returns freed pages to the system, so an idle process stays small. Thread caches are
/// garbage-collected after every 4 MiB of allocations. With the default of 64 KiB, each burst of requests would release memory
/// that the next one needs.
#[cfg(all(target_os = "linux", not(feature = "posix")))]
// SAFETY: jemalloc reads this symbol, a thin pointer, as `const char *`; the bytes are static and end with NUL.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static MALLOC_CONF: &[u8; 114] =
    b"prof:true,prof_active:false,prof_accum:true,lg_prof_sample:19,background_thread:true,tcache_gc_incr_bytes:4194304\0";

fn main() -> ExitCode {
    server::cli::main()
}
