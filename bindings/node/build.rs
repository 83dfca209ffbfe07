//! Sets the linker flags for a Node extension.

#[path = "../../packaging/link_flags.rs"]
mod link_flags;

fn main() {
    link_flags::apply();
    napi_build::setup();
}
