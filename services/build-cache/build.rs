//! Compiles `proto/` to Rust without `protoc`, and sets the commit that `/status` reports.

#[path = "../../packaging/commit.rs"]
mod commit;

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    commit::set_variable();
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "build/bazel/remote/execution/v2/remote_execution.proto",
        "google/bytestream/bytestream.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::parts::Codec")
        .include_file("wire.rs")
        .compile_fds(descriptors)?;
    Ok(())
}
