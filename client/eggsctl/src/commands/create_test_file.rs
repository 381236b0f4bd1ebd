//! `create-test-file`: creates a small file that uses every kind of span storage.

use clap::Args;
use eggs_trees::{About, ClusterPath};

use crate::context::CommandContext;
use crate::failure::Outcome;

/// Create a small file of three spans, each stored in a different way
///
/// The file contains `hello, world` and ten zero bytes: one span in the metadata, one in blocks, and one
/// empty. Use it to try `eggsctl stat`, and for tests.
#[derive(Debug, Args)]
pub struct CreateTestFileArgs {
    /// The file to create
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

impl CreateTestFileArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        let path = &self.path;
        client.create_test_file(path.as_bytes()).await.about(path)?;
        Ok(())
    }
}
