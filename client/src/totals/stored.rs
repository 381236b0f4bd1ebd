//! Reads totals as they are stored, for readers that cannot wait for all shards. Only the directory's own
//! shard has to respond.

use std::collections::HashMap;
use std::time::Duration;

use eggs_proto::{InodeId, Time, pb};
use tokio::time::timeout;

use super::stale::reports;
use super::usage::{ChildUsage, Usage};
use crate::Client;
use crate::error::{Refusal, Result};

/// Maximum time to wait for the optional parts of an answer: its age, and the quotas of subdirectories.
const EXTRAS_MAX: Duration = Duration::from_secs(1);

/// Awaits `answer`. Returns `None` if it does not arrive within `patience`, or if a shard is offline or busy.
pub(super) async fn unless_slow<T>(
    patience: Duration,
    answer: impl Future<Output = Result<T>>,
) -> Result<Option<T>> {
    match timeout(patience, answer).await {
        Ok(Ok(answer)) => Ok(Some(answer)),
        Ok(Err(error)) if !error.is_unreachable() && !matches!(error.refusal(), Some(Refusal::Busy)) => {
            Err(error)
        }
        Ok(Err(_)) | Err(_) => Ok(None),
    }
}

/// Returns an instant up to which totals read after this call include every change. The instant is unset if
/// the registry does not know it or does not respond.
pub(super) async fn current_to(client: &Client) -> Time {
    let Ok(Ok(map)) = timeout(EXTRAS_MAX, client.cluster_map()).await else { return Time::ZERO };
    Time(map.janitor.map_or(0, |janitor| janitor.totals_current_to))
}

/// Returns the stored usage of a directory, or `None` if the directory does not exist or has no totals yet.
pub(super) async fn usage(client: &Client, directory: InodeId, current_to: Time) -> Result<Option<Usage>> {
    let report = reports(client, vec![directory]).await?.pop().filter(|report| !report.is_counting);
    Ok(report.map(|report| stored(report.totals, report.quota, current_to)))
}

/// Returns the stored usage of each subdirectory, sorted by name, or `None` if the directory has no totals
/// yet.
pub(super) async fn children(
    client: &Client,
    directory: InodeId,
    current_to: Time,
) -> Result<Option<Vec<ChildUsage>>> {
    let mut op = pb::ListChildren { directory: directory.0, after_inode: 0, directories_only: true };
    let mut children = Vec::new();
    loop {
        let page = client.shared.ask_about(directory, op).await?;
        if page.report.is_none_or(|report| report.is_counting) {
            return Ok(None);
        }
        // Stop at an empty page, because a page also sets `more` after the last directory if the totals of a
        // file have not arrived yet.
        let next = page.children.last().filter(|_| page.more).map(|child| child.inode);
        children.extend(page.children);
        let Some(next) = next else { break };
        op.after_inode = next;
    }
    children.sort_by(|one, other| (&one.name, one.since).cmp(&(&other.name, other.since)));
    let may_have_quota = |child: &&pb::Child| child.totals.is_some_and(|totals| totals.quotas > 0);
    let asked = children.iter().filter(may_have_quota).map(|child| InodeId(child.inode)).collect();
    let found = unless_slow(EXTRAS_MAX, reports(client, asked)).await?.unwrap_or_default();
    let quotas: HashMap<_, _> = found.iter().map(|report| (report.inode, report.quota)).collect();
    let of = |child: pb::Child| ChildUsage {
        inode: InodeId(child.inode),
        is_deleted: child.dead,
        usage: stored(child.totals, quotas.get(&child.inode).copied().flatten(), current_to),
        name: child.name,
    };
    Ok(Some(children.into_iter().map(of).collect()))
}

fn stored(totals: Option<pb::Totals>, quota: Option<pb::Quota>, current_to: Time) -> Usage {
    Usage { is_stored: true, current_to, ..Usage::of(totals.unwrap_or_default(), quota) }
}
