//! `chmod`: changes permissions.

use clap::Args;
use eggs_client::{AttributeChanges, Client};
use eggs_proto::Time;
use eggs_trees::ClusterPath;
use eggs_trees::path::behind_links;

use crate::context::{CommandContext, failure};
use crate::failure::Outcome;
use crate::modes::octal_mode;

/// Change permissions; links are followed
#[derive(Debug, Args)]
pub struct ChmodArgs {
    /// Permissions, in octal
    #[arg(value_name = "MODE", value_parser = octal_mode)]
    mode: u32,
    /// Files and directories
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl ChmodArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        for path in &self.paths {
            context.out.note(self.change(client, path).await)?;
        }
        Ok(())
    }

    async fn change(&self, client: &Client, path: &ClusterPath) -> Outcome {
        let path = behind_links(&client.at(Time::ZERO), path).await?;
        let changes = AttributeChanges { mode: Some(self.mode), ..AttributeChanges::default() };
        client.set_attributes(path.as_bytes(), changes).await.map_err(|error| failure(path, error))
    }
}
