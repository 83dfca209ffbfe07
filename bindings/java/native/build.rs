//! Sets the linker flags of the release packages.

#[path = "../../../packaging/link_flags.rs"]
mod link_flags;

fn main() {
    link_flags::apply();
}
