//! Shared by the build scripts of the server and the client libraries, so that `cargo xtask dist` can link them for an old glibc.
//!
//! `RUSTFLAGS` would compile every dependency again.

/// Passes the arguments in the file that `FERRITE_LINK_FLAGS` names to the linker.
pub fn apply() {
    println!("cargo::rerun-if-env-changed=FERRITE_LINK_FLAGS");
    if let Ok(file) = std::env::var("FERRITE_LINK_FLAGS") {
        println!("cargo::rerun-if-changed={file}");
        println!("cargo::rustc-link-arg=@{file}");
    }
}
