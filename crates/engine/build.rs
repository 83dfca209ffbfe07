//! Stops a build of the server for a system other than Linux.
//!
//! Cargo first builds what most crates wait for. This script therefore runs before the code that would fail with obscure errors,
//! whereas that of the server's own package would run last.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let system = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if system != "linux" {
        println!("cargo::error=the Ferrite server runs only on Linux, but this build is for {system}");
        println!("cargo::error=build its container instead: docker build -f packaging/Containerfile -t ferrite .");
        println!("cargo::error=to build only a client, see docs/reference/platforms.md");
    }
}
