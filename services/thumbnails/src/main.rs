//! The `ferrite-thumbnails` binary. All logic is in the library.

// These allocators return memory freed by codecs to the system. glibc's allocator keeps it in per-thread arenas.
#[cfg(not(feature = "mimalloc"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    thumbnails::cli::main()
}
