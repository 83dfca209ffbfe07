//! The verb `list`, for the commands that have no other verb. Their flags are global, so that they can follow it.

#[derive(Debug, clap::Subcommand)]
pub enum ListAction {
    /// Print the list (the default).
    List,
}
