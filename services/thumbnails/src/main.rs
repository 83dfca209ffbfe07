//! The `ferrite-thumbnails` binary. All logic is in the library.

// jemalloc returns memory freed by codecs to the system. glibc's allocator keeps it in per-thread arenas.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    thumbnails::cli::main()
}
