//! `revoke`: ends a grant.

use clap::Args;
use eggs_trees::{About, ClusterPath};

use crate::cli::SecretArgs;
use crate::context::Context;
use crate::failure::Outcome;

/// End a user's grant on a directory
///
/// Programs and mounts of the user lose it within seconds. Grants on other directories stay, also on those above and below.
#[derive(Debug, Args)]
pub struct Revoke {
    /// The name, as `eggsctl user ls` prints it
    #[arg(value_name = "USER")]
    user: String,
    /// The directory, as `eggsctl grants` prints it
    #[arg(value_name = "PATH", value_parser = crate::cli::path())]
    path: ClusterPath,
    #[command(flatten)]
    secret: SecretArgs,
}

impl Revoke {
    pub async fn run(self, context: &Context) -> Outcome {
        Ok(context.admin(&self.secret).await?.revoke(&self.user, &self.path).await.about(&self.path)?)
    }
}
