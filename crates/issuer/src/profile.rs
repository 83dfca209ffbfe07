//! Writes the files that the client's `Profile` reads.

use std::path::Path;

use tls::authority::Files;

use crate::private_file;

/// Writes a profile with the certificates in `files`, and the `settings` that have a value. An existing profile keeps its own
/// settings, which someone may have edited.
pub fn write_profile(path: &Path, settings: &[(&str, String)], files: &Files) -> anyhow::Result<()> {
    let existing = private_file::read_optional(path)?.unwrap_or_default();
    let mut text = match existing.split_once("-----BEGIN") {
        Some((head, _)) => head.to_owned(),
        None => {
            let settings = settings.iter().filter(|(_, value)| !value.is_empty());
            let lines = String::from_iter(settings.map(|(name, value)| format!("{name} = {value}\n")));
            format!("# A Ferrite profile. Keep it secret, because it contains a private key.\n{lines}")
        }
    };
    for file in [&files.cert, &files.key, &files.ca] {
        text += &private_file::read(file)?;
    }
    private_file::write(path, &text)
}
