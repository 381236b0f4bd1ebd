//! `readlink`: prints the targets of symbolic links.

use clap::Args;
use eggs_proto::Time;

use crate::context::{Context, failure};
use crate::failure::{Operands, Outcome};
use eggs_trees::{ClusterPath, glob};

/// Print the targets of symbolic links
#[derive(Debug, Args)]
pub struct Readlink {
    /// Links
    #[arg(required = true, value_name = "PATH", value_parser = crate::cli::path())]
    paths: Vec<ClusterPath>,
}

impl Readlink {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let mut out = context.out();
        let mut operands = Operands::new(context.command);
        for path in &glob::expand(&client.at(Time::ZERO), &self.paths).await? {
            match client.read_link(path.as_bytes()).await {
                Ok(target) => out.named_line("", &target, None, b"")?,
                Err(error) => operands.note(Err(failure(path, error)))?,
            }
        }
        out.finish()?;
        operands.finish()
    }
}
