//! The `ferrite-build-cache` binary. All logic is in the library.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes a jemalloc background thread return freed memory to the OS after one second, for example after a burst of uploads.
// SAFETY: jemalloc reads this symbol, a thin pointer, as `const char *`; the bytes are static and end with NUL.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
pub static MALLOC_CONF: &[u8; 43] = b"background_thread:true,dirty_decay_ms:1000\0";

fn main() -> std::process::ExitCode {
    build_cache::cli::main()
}
