//! Sets the flags of the linker, and the commit that `ferrite --version` and `/status` report.

#[path = "../../packaging/commit.rs"]
mod commit;
#[path = "../../packaging/link_flags.rs"]
mod link_flags;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    link_flags::apply();
    commit::set_variable();
}
