//! Sets the linker flags for a Node extension.

fn main() {
    napi_build::setup();
}
