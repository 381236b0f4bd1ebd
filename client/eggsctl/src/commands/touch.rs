//! `touch`: sets modification times, and creates empty files.

use std::time::SystemTime;

use bytes::Bytes;
use clap::Args;
use eggs_client::{AttributeChanges, Client, file_time};
use eggs_proto::Time;
use eggs_trees::ClusterPath;
use eggs_trees::path::behind_links;

use crate::context::{CommandContext, failure, own_entry};
use crate::failure::Outcome;

/// Set modification times, and create files that do not exist; links are followed
#[derive(Debug, Args)]
pub struct TouchArgs {
    /// Do not create files
    #[arg(short = 'c', long)]
    no_create: bool,
    /// The time to set, instead of now
    #[arg(short = 'd', long, value_name = "TIME", value_parser = crate::moment::typed_of_file)]
    date: Option<SystemTime>,
    /// Files and directories
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl TouchArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        for path in &self.paths {
            context.out.note(self.touch(client, path).await)?;
        }
        Ok(())
    }

    async fn touch(&self, client: &Client, path: &ClusterPath) -> Outcome {
        let path = &behind_links(&client.at(Time::ZERO), path).await?;
        let time = self.date.unwrap_or_else(SystemTime::now);
        let changes = AttributeChanges { mtime: Some(file_time(time)), ..AttributeChanges::default() };
        match client.set_attributes(path.as_bytes(), changes).await {
            Err(error) if error.is_not_found() && self.no_create => Ok(()),
            Err(error) if error.is_not_found() => {
                let made = own_entry(client, path).modified(time).file(Bytes::new()).await;
                made.map(drop).map_err(|error| failure(path, error))
            }
            outcome => outcome.map_err(|error| failure(path, error)),
        }
    }
}
