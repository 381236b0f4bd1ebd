//! Resolves doubts: the safety states, such as after a clock jump or a restore, in which a cluster destroys
//! nothing.

use std::time::{Duration, Instant};

use eggs_client::{Client, ClientError};
use eggs_proto::backups;
use eggs_proto::pb::change_backups::Change;
use eggs_rules::doubt::{self, Doubt};

use crate::{Error, Result, heard_map};

/// Maximum time to wait for the hosts to apply a confirmation of the clocks. They apply it with their next
/// heartbeats, and may then elect new leaders.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The risks that an admin accepts when resuming garbage collection, beyond ending a pause or accepting that
/// the cluster was copied or restored.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Consent {
    /// Confirms that the hosts' clocks are correct.
    pub trusts_clock: bool,
    /// Agrees to discard the changes that exist only in a backup.
    pub discards_newer: bool,
}

/// Resolves suspected clock jumps (doubts about clocks), if there are any. Otherwise resumes garbage
/// collection, and accepts that the cluster was copied or restored. Requires an admin. Returns human-readable
/// descriptions of what was accepted, other than a pause or a restore.
///
/// # Errors
/// Fails without changing anything if `consent` does not cover one of the suspected problems, or if the
/// cluster is a read-only restore.
pub async fn end(client: &Client, consent: Consent) -> Result<Vec<String>> {
    let map = heard_map(client).await?;
    if backups::is_read_only(&map) {
        return Err(ClientError::Invalid(backups::READ_ONLY.to_owned()).into());
    }
    let (of_clocks, mut others): (Vec<_>, Vec<_>) =
        doubt::all(&map).into_iter().partition(|doubt| doubt.is_about_clocks());
    let late_locks =
        doubt::late_locks(&map).map(|_| "the clocks are correct, so locks expire on time".to_owned());
    if consent.trusts_clock && (!of_clocks.is_empty() || late_locks.is_some()) {
        follow_clocks(client).await?;
        return Ok(of_clocks.iter().map(Doubt::to_string).chain(late_locks).collect());
    }
    // A suspicion of the kind `Doubt::Gap` clears by itself, so it needs no consent from the admin.
    if let Some(&doubt) = of_clocks.iter().find(|doubt| !matches!(doubt, Doubt::Gap(_))) {
        return Err(needs_consent(doubt, "If the hosts' clocks are now correct"));
    }
    if let Some(newer) =
        map.backup_settings.as_ref().and_then(eggs_proto::pb::BackupSettings::unexpected_newer)
    {
        if !consent.discards_newer {
            return Err(needs_consent(Doubt::NewerBackup(newer), "To discard them permanently"));
        }
        client.change_backups(Change::DiscardNewer(newer.cut)).await?;
    }
    client.pause_collection(false).await?;
    others.retain(|doubt| !matches!(doubt, Doubt::Paused | Doubt::Unknown | Doubt::Restored(_)));
    Ok(others.iter().map(Doubt::to_string).collect())
}

fn needs_consent(doubt: Doubt, condition: &str) -> Error {
    ClientError::Invalid(format!("{doubt}. {condition}, run `{}`", doubt.command())).into()
}

async fn follow_clocks(client: &Client) -> Result<()> {
    client.trust_clock().await?;
    let began = Instant::now();
    loop {
        let map = heard_map(client).await?;
        let left = doubt::all(&map).into_iter().find(|doubt| doubt.is_about_clocks());
        let is_late = began.elapsed() >= FOLLOWED_WITHIN;
        match left {
            Some(doubt) if is_late => {
                return Err(ClientError::Invalid(format!(
                    "the hosts have not applied the change yet: {doubt}"
                ))
                .into());
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            None => return Ok(()),
        }
    }
}
