//! `revoke`: removes a grant.

use std::time::Duration;

use clap::Args;
use eggs_client::WiderRight;
use eggs_proto::InodeId;
use eggs_trees::{About, ClusterPath};

use crate::args::SecretArgs;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::roles::or_group;

/// Timeout for checking whether the user still has access through a group. The check is skipped after this
/// time, because a revoke must work while a shard is down.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Revoke the grant of a user or group on a directory
///
/// The user's programs and mounts lose the grant within seconds. Grants on other directories stay, including
/// directories above and below. If several grants have the same path, PATH means the directory that is there
/// now, and --inode can select any of them.
#[derive(Debug, Args)]
pub struct RevokeArgs {
    /// The user's name, as `eggsctl user ls` prints it, or group:NAME
    #[arg(value_name = "USER")]
    user: String,
    /// The directory, as `eggsctl grants` prints it
    #[arg(value_name = "PATH", value_parser = crate::args::path(), required_unless_present = "inode")]
    path: Option<ClusterPath>,
    /// The directory's inode in place of PATH, as `eggsctl grants` prints it
    #[arg(long, value_name = "INODE", conflicts_with = "path")]
    inode: Option<InodeId>,
    #[command(flatten)]
    secret: SecretArgs,
}

impl RevokeArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.admin(&self.secret).await?;
        let refused = |error: eggs_trees::Error| or_group(error.into(), &self.user);
        match (self.path, self.inode) {
            (Some(path), _) => {
                client.revoke(&self.user, &path).await.about(&path).map_err(refused)?;
                let left =
                    tokio::time::timeout(CHECK_TIMEOUT, client.wider_right(&self.user, &path, None)).await;
                if let Ok(Ok(Some(left))) = left
                    && matches!(&left, WiderRight::Granted(grant) if grant.group().is_some() && grant.user != self.user)
                {
                    context.out.remark(format_args!("{} is still {left}", self.user));
                }
                Ok(())
            }
            (None, Some(inode)) => client.revoke_inode(&self.user, inode).await.about(inode).map_err(refused),
            (None, None) => Err(CommandFailure::Usage("PATH or --inode is needed".to_owned())),
        }
    }
}
