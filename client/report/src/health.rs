//! Reads the state of a cluster, and decides whether it is healthy.

mod late;

use std::ops::ControlFlow::{Break, Continue};
use std::time::{Duration, Instant};

use eggs_client::internal::ReplyTimes;
use eggs_client::{Client, ClientError, Refusal};
use eggs_proto::limits::STALE_AFTER;
use eggs_proto::{InodeId, Time, pb};
use eggs_shuckle_core::cuts::SUSPECTING_MAX;
use eggs_shuckle_core::{Kind, State, awaits_leader, safety, summarize};
use eggs_trees::DirectoryPaths;
use eggs_trees::path::escape;
use pb::JanitorTaskKind::JanitorTaskCollect as Collect;

use self::late::RecentReports;
use crate::view::all_groups;
use crate::{Error, GroupCounts, Result, Wait};

/// How long [`check_health`] waits for the shards to report the files that were written before the call.
/// Reporting takes two heartbeats.
const COUNTED_WITHIN: Duration = Duration::from_secs(10);
/// Maximum time spent resolving the paths of directories, whose shards may be down.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// Delay between requests to a registry that is still waiting for the first heartbeat of some host.
const LISTEN_PAUSE: Duration = Duration::from_millis(200);
/// A registry counts as slow after this many slow replies in a row.
const SLOW_REPLIES_MIN: usize = 2;
/// Number of late heartbeats of each daemon for which a check of a slow cluster waits.
const SLOW_HEARTBEATS: u32 = 4;
/// Delay between requests to a slow registry, which needs its CPU time for the heartbeats.
const SLOW_PAUSE: Duration = Duration::from_secs(1);

/// Returns the cluster map once it is up to date.
///
/// A newly elected registry leader does not know the state of the hosts until they have sent it heartbeats,
/// so this function waits for those. It also waits for the successors of leaders that have just stepped down.
pub async fn heard_map(client: &Client) -> Result<pb::ClusterMapReply> {
    // The map that a user without a cluster role gets omits the problems, so the cluster would look healthy.
    if client.is_limited() {
        let reason = "permission denied: looking at the cluster needs the role reader".to_owned();
        return Err(ClientError::Refused {
            kind: Refusal::PermissionDenied,
            reason,
            path: "cluster".to_owned(),
        }
        .into());
    }
    let deadline = tokio::time::Instant::now() + SUSPECTING_MAX.min(client.options().timeout) + LISTEN_PAUSE;
    loop {
        let mut map = client.cluster_map().await?;
        let is_early = map.listening || map.suspects_cut || awaits_leaders(&map);
        if !is_early || tokio::time::Instant::now() >= deadline {
            stop_awaiting_leaders(&mut map);
            return Ok(map);
        }
        tokio::time::sleep(LISTEN_PAUSE).await;
    }
}

fn awaits_leaders(map: &pb::ClusterMapReply) -> bool {
    map.groups.iter().any(|place| awaits_leader(map, place))
}

/// Changes `map` so that every group without a leader is reported, however recently it had a leader. A group
/// whose leader keeps changing must not look healthy.
fn stop_awaiting_leaders(map: &mut pb::ClusterMapReply) {
    let stale = map.now.saturating_sub(u64::try_from(STALE_AFTER.as_nanos()).unwrap_or(u64::MAX));
    for place in map.groups.iter_mut().filter(|place| !place.alive) {
        place.last_seen = place.last_seen.min(stale);
    }
}

/// Returns whether the cluster itself is healthy and every group has all its replicas. Exports depend on an
/// external bucket, and backups may too, so waiting for health ignores both.
fn is_ready(map: &pb::ClusterMapReply) -> bool {
    use Kind::{BackupIncomplete, BackupLate, BackupOverdue, DirectoryLost, DrillFailed, ExportBehind};
    let is_left_out = |kind| {
        matches!(
            kind,
            ExportBehind
                | DirectoryLost
                | BackupLate
                | BackupOverdue
                | BackupIncomplete
                | DrillFailed
                | Kind::NewerBackup
        )
    };
    summarize(map).reasons.iter().all(|reason| is_left_out(reason.kind)) && GroupCounts::of(map).is_complete()
}

/// Returns the cluster map, and whether the cluster is healthy and every group is
/// [complete](GroupCounts::is_complete). The result takes into account files that were written just before
/// the call. If the registry replies slowly, the check also waits for heartbeats that are only late.
pub async fn check_health(client: &Client) -> Result<(pb::ClusterMapReply, bool)> {
    let (map, is_ready) = check_readiness(client).await?;
    let is_healthy = is_ready && summarize(&map).state == State::Healthy;
    Ok((map, is_healthy))
}

async fn check_readiness(client: &Client) -> Result<(pb::ClusterMapReply, bool)> {
    let first = heard_map(client).await?;
    let since = Time(first.now);
    let judge = |map: &pb::ClusterMapReply| verdict(map, since).map(|is_ready| (map.clone(), is_ready));
    if verdict(&first, since) != Some(true)
        && let Some(replies) = slow_replies(client).await
    {
        return check_slow_cluster(client, replies).await;
    }
    if let Some(judged) = judge(&first) {
        return Ok(judged);
    }
    if let Some(judged) = client.wait_for(COUNTED_WITHIN, judge).await? {
        return Ok(judged);
    }
    without_verdict(heard_map(client).await?)
}

/// Returns whether the cluster is ready, or `None` if a check that began at `since` needs a later map.
fn verdict(map: &pb::ClusterMapReply, since: Time) -> Option<bool> {
    if is_ready(map) {
        return safety::is_current(map, since).then_some(true);
    }
    // The registry's leader may have changed since the first cluster map was fetched.
    if map.listening || awaits_leaders(map) {
        return None;
    }
    // New leaders learn their span counts and the state of the hosts a moment later. Keep waiting if only
    // that information is missing.
    let spans = map.spans.clone().map(|spans| pb::ClusterSpans { shards_unknown: 0, ..spans });
    let informed = pb::ClusterMapReply { spans, listening: false, suspects_cut: false, ..map.clone() };
    (!is_ready(&informed)).then_some(false)
}

/// Returns the result of a check whose time is up.
fn without_verdict(map: pb::ClusterMapReply) -> Result<(pb::ClusterMapReply, bool)> {
    if is_ready(&map) { Err(Error::SpreadUnknown) } else { Ok((map, false)) }
}

/// Measures how quickly the registry replies. Returns `None` unless it is repeatedly slow.
async fn slow_replies(client: &Client) -> Option<ReplyTimes> {
    let mut replies = ReplyTimes::default();
    for _ in 0..SLOW_REPLIES_MIN {
        timed_map(client, &mut replies).await.ok()?;
        if replies.heartbeat_delay().is_zero() {
            return None;
        }
    }
    Some(replies)
}

async fn timed_map(client: &Client, replies: &mut ReplyTimes) -> Result<pb::ClusterMapReply> {
    let sent_at = Instant::now();
    let map = client.cluster_map().await?;
    replies.note(sent_at.elapsed());
    Ok(map)
}

/// Checks a cluster whose registry replies slowly, so that the heartbeats of working daemons may be late.
async fn check_slow_cluster(client: &Client, mut replies: ReplyTimes) -> Result<(pb::ClusterMapReply, bool)> {
    let began = Instant::now();
    // The registry has replied to several requests by now. It has therefore also processed the last heartbeat
    // of a daemon that died before the check, and that heartbeat does not count.
    let mut listed = timed_map(client, &mut replies).await?;
    let since = Time(listed.now);
    let mut reports = RecentReports::new(since);
    let mut delay = Duration::ZERO;
    loop {
        // The delay never shrinks, because the shards still have to report once the load has dropped.
        delay = replies.heartbeat_delay().min(client.options().timeout).max(delay);
        let mut map = reports.complete(&listed, delay);
        match verdict(&map, since) {
            Some(true) => return Ok((map, true)),
            Some(false) if !reports.awaits_heartbeat(&listed, delay) => return Ok((map, false)),
            _ => {}
        }
        if began.elapsed() > COUNTED_WITHIN.saturating_add(delay.saturating_mul(SLOW_HEARTBEATS)) {
            stop_awaiting_leaders(&mut map);
            return without_verdict(map);
        }
        tokio::time::sleep(SLOW_PAUSE).await;
        listed = timed_map(client, &mut replies).await?;
    }
}

impl Wait<'_> {
    /// Waits until the cluster is healthy and complete, and returns the map and the result like
    /// [`check_health`]. On a timeout, returns the last map. Exports and backups that are behind are ignored
    /// here.
    pub async fn until_healthy(self) -> Result<(pb::ClusterMapReply, bool)> {
        let client = self.client;
        let mut since = None;
        let well = self.until(|map| {
            if !map.listening && is_ready(map) {
                // Wait until the shards' span counts include the files that were written before the cluster
                // became healthy.
                let is_current = safety::is_current(map, *since.get_or_insert(Time(map.now)));
                return if is_current { Break(map.clone()) } else { Continue(String::new()) };
            }
            since = None;
            let summary = summarize(map);
            let groups = GroupCounts::of(map).caught_up;
            let all = all_groups().count();
            let first =
                summary.reasons.first().map(|reason| format!(", {}", reason.text)).unwrap_or_default();
            Continue(format!("{}: {groups} of {all} groups have all replicas{first}", summary.state))
        });
        match well.await {
            Err(Error::TimedOut { .. }) => check_readiness(client).await,
            well => Ok((well?, true)),
        }
    }
}

/// Returns the paths of directories whose policy was stored by an earlier version. A directory whose path is
/// not found in time is named by its inode.
pub async fn old_policies(client: &Client, map: &pb::ClusterMapReply) -> Vec<String> {
    let tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
    let old = tasks.filter(|task| task.kind() == Collect).flat_map(|task| &task.old_policies);
    let mut places = DirectoryPaths::new(client);
    let mut paths = Vec::new();
    let began = Instant::now();
    for &inode in old {
        let left = SEARCH_MAX.saturating_sub(began.elapsed());
        let found = tokio::time::timeout(left, places.directory(InodeId(inode))).await;
        paths.push(match found {
            Ok(Ok(path)) => escape(&path),
            Ok(Err(_)) | Err(_) => format!("inode {}", InodeId(inode)),
        });
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_leader_is_reported_once_no_longer_awaited() {
        let mut map = eggs_report_fixture::map();
        map.groups[7].alive = false;
        map.groups[7].last_seen = map.now;
        let is_named = |map: &pb::ClusterMapReply| {
            summarize(map).reasons.iter().any(|reason| reason.kind == Kind::NoLeader)
        };
        assert!(awaits_leaders(&map));
        assert!(!is_named(&map));
        stop_awaiting_leaders(&mut map);
        assert!(!awaits_leaders(&map));
        assert!(is_named(&map));
    }
}
