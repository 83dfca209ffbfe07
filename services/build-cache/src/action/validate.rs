//! Checks an action result against the rules of the Remote Execution API.

use blob_store::Key;
use prost::Message as _;

use super::digest_key;
use crate::error::Error;
use crate::proto::reapi::{ActionResult, Digest, OutputDirectory, OutputFile, OutputSymlink};

/// Characters of a path that an error quotes. gRPC sends the message in a header.
const QUOTED_MAX: usize = 200;

type Check = Result<(), &'static str>;

/// Returns an error that names the first invalid output. Does not check that the blobs exist.
pub fn validate(result: &ActionResult) -> Result<(), Error> {
    let report = |output: &str, check: Check| {
        check.map_err(|problem| Error::InvalidResult {
            output: output.chars().take(QUOTED_MAX).collect(),
            problem,
        })
    };
    for file in &result.output_files {
        report(&file.path, check_file(file))?;
    }
    for directory in &result.output_directories {
        report(&directory.path, check_directory(directory))?;
    }
    let links = [
        &result.output_symlinks,
        &result.output_file_symlinks,
        &result.output_directory_symlinks,
    ];
    for link in links.into_iter().flatten() {
        report(&link.path, check_symlink(link))?;
    }
    report("stdout", check_digest(&result.stdout_digest, &result.stdout_raw))?;
    report("stderr", check_digest(&result.stderr_digest, &result.stderr_raw))?;
    report("execution_metadata", check_message(&result.execution_metadata))
}

fn check_file(file: &OutputFile) -> Check {
    check_path(&file.path)?;
    require(file.digest.is_some() || !file.contents.is_empty(), "has no digest")?;
    check_digest(&file.digest, &file.contents)?;
    check_message(&file.node_properties)
}

fn check_directory(directory: &OutputDirectory) -> Check {
    // An empty path means the whole working directory.
    if !directory.path.is_empty() {
        check_path(&directory.path)?;
    }
    require(
        directory.tree_digest.is_some() || directory.root_directory_digest.is_some(),
        "has no digest",
    )?;
    check_digest(&directory.tree_digest, &[])?;
    check_digest(&directory.root_directory_digest, &[])
}

fn check_symlink(link: &OutputSymlink) -> Check {
    check_path(&link.path)?;
    require(!link.target.is_empty(), "has no target")?;
    check_message(&link.node_properties)
}

fn check_path(path: &str) -> Check {
    require(!path.is_empty() && !path.starts_with('/'), "must have a relative path")
}

fn check_digest(digest: &Option<Digest>, inlined: &[u8]) -> Check {
    let Some(digest) = digest else { return Ok(()) };
    let (key, len) = digest_key(digest).map_err(|_| "has an invalid digest")?;
    // HTTP clients do not name their digest function.
    let matches = || len == inlined.len() as u64 && (key == Key::sha256(inlined) || key == Key::blake3(inlined));
    require(
        inlined.is_empty() || matches(),
        "has inlined content that does not match its digest",
    )
}

/// Checks the framing of a nested message that the server treats as bytes, but that clients decode.
fn check_message(bytes: &[u8]) -> Check {
    <()>::decode(bytes).map_err(|_| "contains invalid protobuf")
}

fn require(holds: bool, problem: &'static str) -> Check {
    holds.then_some(()).ok_or(problem)
}
