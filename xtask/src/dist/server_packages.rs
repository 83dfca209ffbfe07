//! Builds the wheel and the npm package that contain `ferrite`.

use std::path::Path;

use anyhow::Result;

use super::licenses::Contents;
use super::{VERSION, copy, write};
use crate::bindings::Language;
use crate::target::Target;
use crate::wheel::Wheel;
use crate::{npm, workspace};

const WHEEL: Wheel = Wheel {
    name: "ferrite_server",
    metadata: "Summary: The server and command line of Ferrite, a transactional key-value database\n",
    readme: "packaging/server-readme.md",
    contents: Contents::Server,
    python: "py3-none",
    entry_points: "",
};

/// Builds the package of `language` in `out`, if it has one.
pub fn make(language: Language, target: Target, server: &Path, out: &Path) -> Result<()> {
    let tree = workspace::empty_dir(workspace::target().join("dist-staging"))?;
    match language {
        Language::Python => {
            copy(server, &WHEEL.scripts(&tree).join("ferrite"))?;
            WHEEL.pack(&tree, server, target, out)?;
        }
        Language::Node => make_npm_package(target, server, &tree, out)?,
        Language::C | Language::Cpp | Language::Java => {}
    }
    Ok(std::fs::remove_dir_all(tree)?)
}

fn make_npm_package(target: Target, server: &Path, tree: &Path, out: &Path) -> Result<()> {
    let manifest = serde_json::json!({
        "name": "ferrite-server",
        "version": VERSION,
        "description": "The server and command line of Ferrite, a transactional key-value database",
        "license": "Apache-2.0",
        "bin": { "ferrite": "bin/ferrite" },
        "libc": ["glibc"],
    });
    write(&tree.join("package.json"), &format!("{manifest:#}\n"))?;
    copy(server, &tree.join("bin/ferrite"))?;
    copy(&workspace::root().join(WHEEL.readme), &tree.join("README.md"))?;
    npm::pack(tree, Contents::Server, target, out).map(drop)
}
