//! `grant`: gives a user a role in a directory.

use std::time::{Duration, Instant};

use clap::Args;
use eggs_client::Client;
use eggs_proto::InodeId;
use eggs_trees::{About, ClusterPath};

use crate::args::SecretArgs;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::progress::ProgressLine;
use crate::roles::{GrantedRole, or_group};

/// Initial delay between two polls of the grant's state. The delay doubles up to `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time after which a progress line is shown while waiting for the grant.
const SHOWN_AFTER: Duration = Duration::from_secs(3);

/// Give a user or group a role in a directory and everything below it
///
/// Grants add to the user's role in the cluster, and follow a directory when it is moved. After the first
/// grant on a directory, the janitor marks everything in it as covered by the directory's grants, and this
/// command waits for that to finish. From then on, anything that is moved into or out of the directory is
/// copied. Unsigned S3 requests have the grants of the user `anonymous`, and in snapshots the grants of
/// `anonymous-history`. Cluster admins can grant anywhere, and the admins of a directory can grant within it.
/// Example: eggsctl grant ann /team/x writer
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// The user's name, as `eggsctl user ls` prints it, or group:NAME
    #[arg(value_name = "USER")]
    user: String,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
    /// The user's role in the directory. Replaces an earlier grant on this directory
    #[arg(value_name = "ROLE", value_enum)]
    role: GrantedRole,
    /// Do not wait until the janitor has applied the grant to the whole tree
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

impl GrantArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let grant = client.grant(&self.user, &self.path, self.role.into()).await.about(&self.path);
        let grant = grant.map_err(|error| or_group(error.into(), &self.user))?;
        // The grant already exists, so an error from this query is ignored.
        if let Ok(Some(wider)) = client.wider_right(&self.user, &self.path, Some(grant.role)).await {
            context.out.remark(format_args!(
                "{} is already {wider}, which allows more: a grant can only add permissions",
                self.user
            ));
        }
        let grant =
            if grant.is_ready || self.no_wait { grant } else { self.wait(client, grant.directory).await? };
        if let Some(files) = grant.unchecked_files.filter(|_| grant.is_ready) {
            crate::stderr::warn(&format!(
                "cannot rewrite files that share contents with files outside {}, so the grant may not give access to them: {files}. Copy such files again, or repeat the grant",
                self.path
            ));
        }
        Ok(())
    }

    async fn wait(&self, client: &Client, directory: InodeId) -> Outcome<eggs_client::Grant> {
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        let mut line = None;
        loop {
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
            let grants = client.grants(Some(&self.user)).await?;
            let grant = grants.into_iter().find(|grant| grant.directory == directory);
            let grant = grant.ok_or_else(|| {
                CommandFailure::refused(&self.path, "the grant was revoked in the meantime")
            })?;
            if grant.is_ready {
                return Ok(grant);
            }
            if began.elapsed() >= SHOWN_AFTER {
                let is_alive = client.cluster_map().await?.janitor.is_some_and(|janitor| janitor.alive);
                let what = if is_alive { "the janitor is marking" } else { "waiting for a janitor to mark" };
                let path = &self.path;
                let seconds = began.elapsed().as_secs();
                let text =
                    format!("{what} {path} ({seconds} s so far); the grant remains if you stop this command");
                line.get_or_insert_with(ProgressLine::start).say(&text);
            }
        }
    }
}
