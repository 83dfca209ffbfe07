//! Sets the shared library's soname, so that programs find it wherever it is installed.

#[path = "../../packaging/link_flags.rs"]
mod link_flags;

fn main() {
    link_flags::apply();
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-cdylib-link-arg=-Wl,-soname,libferrite_client.so");
}
