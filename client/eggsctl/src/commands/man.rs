//! `man`: generates manual pages from the same source as `--help`.

use std::path::PathBuf;

use clap::Args;

use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};

/// Write manual pages, one per command, into a directory
#[derive(Debug, Args)]
pub struct ManArgs {
    /// Directory to write to; created if missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl ManArgs {
    #[allow(clippy::unused_async)]
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let written = std::fs::create_dir_all(&self.directory)
            .and_then(|()| clap_mangen::generate_to((context.command_line)(), &self.directory));
        written.map_err(|error| CommandFailure::io(self.directory.display(), &error))
    }
}
