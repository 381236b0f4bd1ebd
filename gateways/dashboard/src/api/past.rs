//! The history of a path: when a directory changed, its snapshots, and the versions of a name.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::routing::get;
use eggs_client::{Came, Client, ListOptions, ListedSnapshot, Refusal, Snapshot, Went};
use eggs_proto::access::Role;
use eggs_proto::{InodeId, Time};
use eggs_trees::path::escape;
use eggs_trees::{ClusterPath, SnapshotOf, SnapshotOptions, Trees};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::surveys::SurveyPermit;
use super::{DONE, DoneResponse, JsonBody, Params, Routes, kind_of};
use crate::caller::DashboardCaller;
use crate::error::Result;
use crate::text::{Inode, Instant, Path};

/// Maximum number of current entries, and of deleted entries, that a timeline reads. The shards have no index
/// by time.
const ENTRIES_MAX: usize = 20_000;
/// Maximum number of marks that fit on the timeline slider.
const MOMENTS_MAX: usize = 200;
const VERSIONS: usize = 100;
const VERSIONS_MAX: usize = 1000;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/files/timeline", get(timeline))
        .route("/files/versions", get(versions))
        .route("/snapshots", get(snapshots).post(snapshot).delete(remove_snapshot))
}

#[derive(Deserialize)]
struct PastQuery {
    path: Path,
    at: Option<Instant>,
    limit: Option<usize>,
}

#[derive(Deserialize)]
struct NewSnapshot {
    path: Path,
    name: String,
    at: Option<Instant>,
    seconds: Option<u32>,
}

#[derive(Deserialize)]
struct SnapshotsQuery {
    path: Option<Path>,
}

#[derive(Deserialize)]
struct OldSnapshot {
    name: String,
    inode: Inode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimelineChange {
    Added,
    Removed,
}

/// A mark on the timeline, which stands for a group of changes that are close in time.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct TimelineMark {
    at: Instant,
    before: Instant,
    added: usize,
    removed: usize,
}

async fn timeline(
    caller: DashboardCaller,
    _survey: SurveyPermit,
    Params(PastQuery { path: Path(path), at, .. }): Params<PastQuery>,
) -> Result<Json<Value>> {
    let client = &caller.client;
    let at = Instant::or_now(at);
    let directory = client.at(at).directory(&path).await?.inode();
    let (living, dead, snapshots, found) = tokio::try_join!(
        changes(client, directory, false),
        changes(client, directory, true),
        snapshots_over(client, &path, at),
        async { Ok(client.at(at).lookup(&path).await?) },
    )?;
    let now = client.now();
    let complete = living.1 && dead.1;
    let mut changes = [living.0, dead.0].concat();
    changes.sort_unstable();
    let kept = found.policies.retention.and_then(|retention| retention.kept?.keep_ns).unwrap_or(u64::MAX);
    // The root has no time of creation.
    let created = Instant::of(found.created_at).or(changes.first().map(|(first, _)| Instant::before(*first)));
    let oldest = created.map_or(now, |created| created.0).max(Time(now.0.saturating_sub(kept)));
    changes.retain(|(time, _)| *time > oldest);
    Ok(Json(json!({
        "now": Instant(now),
        "oldest": Instant(oldest),
        "changes": moments(&changes),
        "complete": complete,
        "snapshots": json_snapshots(&snapshots),
    })))
}

/// Returns when the directory's current entries, or its deleted entries if `dead` is set, were added and
/// removed. Also returns whether the list is complete.
async fn changes(
    client: &Client,
    directory: InodeId,
    dead: bool,
) -> Result<(Vec<(Time, TimelineChange)>, bool)> {
    let listing = client.list_inode(directory, ListOptions { dead, ..ListOptions::default() });
    let mut listing = listing.without_asking_about_moves();
    let mut changes = Vec::new();
    let mut count = 0;
    while count < ENTRIES_MAX {
        let page = match listing.next_page().await {
            // A deleted directory has no current entries to list.
            Err(error) if error.is_not_found() => None,
            page => page?,
        };
        let Some(page) = page else { return Ok((changes, true)) };
        count += page.len();
        changes.extend(page.iter().map(|entry| (entry.created_at, TimelineChange::Added)));
        changes.extend(page.iter().filter_map(|entry| Some((entry.died_at?, TimelineChange::Removed))));
    }
    Ok((changes, listing.has_ended()))
}

/// Groups time-sorted changes into timeline marks. The groups are split at the longest pauses, so that a
/// burst of changes becomes one mark.
fn moments(changes: &[(Time, TimelineChange)]) -> Vec<TimelineMark> {
    let pause = |next: usize| changes[next].0.since(changes[next - 1].0);
    let mut cuts = (1..changes.len()).filter(|&next| !pause(next).is_zero()).collect::<Vec<_>>();
    cuts.sort_by_key(|&next| Reverse(pause(next)));
    let cuts = cuts.into_iter().take(MOMENTS_MAX - 1).chain([0, changes.len()]);
    let cuts = Vec::from_iter(cuts.collect::<BTreeSet<_>>());
    let moment = |part: &[(Time, TimelineChange)]| {
        let added = part.iter().filter(|(_, change)| *change == TimelineChange::Added).count();
        let at = Instant(part.last()?.0);
        let before = Instant::before(part.first()?.0);
        Some(TimelineMark { at, before, added, removed: part.len() - added })
    };
    cuts.windows(2).filter_map(|cut| moment(&changes[cut[0]..cut[1]])).collect()
}

/// Returns the snapshots of a directory and of its ancestors, oldest first.
async fn snapshots_over(client: &Client, path: &ClusterPath, at: Time) -> Result<Vec<ListedSnapshot>> {
    let mut all = client.listed_snapshots().await?;
    let mut over = Vec::new();
    let mut path = path.clone();
    while !all.is_empty() {
        let directory = client.at(at).directory(&path).await?.inode();
        for mut own in
            all.extract_if(.., |listed| [listed.listed_at, listed.snapshot.directory].contains(&directory))
        {
            own.snapshot.path = escape(path.as_bytes());
            over.push(own);
        }
        if path.is_root() {
            break;
        }
        path = path.parent();
    }
    over.sort_by_key(|listed| listed.snapshot.instant);
    Ok(over)
}

fn json_snapshots(all: &[ListedSnapshot]) -> Value {
    all.iter().map(|listed| json_snapshot(&listed.snapshot, listed.locked_until)).collect()
}

fn json_snapshot(snapshot: &Snapshot, locked_until: Option<Time>) -> Value {
    json!({
        "name": snapshot.name,
        "inode": snapshot.directory.to_string(),
        "path": snapshot.path,
        "instant": Instant(snapshot.instant),
        "until": snapshot.until.map(Instant),
        "locked_until": locked_until.map(Instant),
        "made_by": snapshot.made_by,
    })
}

async fn snapshot(caller: DashboardCaller, JsonBody(new): JsonBody<NewSnapshot>) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Writer, "making a snapshot")?;
    let made_by = caller.who.name().unwrap_or("dashboard").to_owned();
    let lifetime = new.seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let options =
        SnapshotOptions::new().at(Instant::or_now(new.at)).made_by(Some(made_by)).lifetime(lifetime);
    let trees = Trees::new(&caller.client);
    Ok(Json(json_snapshot(&trees.create_snapshot(&new.name, &new.path.0, &options).await?, None)))
}

async fn snapshots(caller: DashboardCaller, Params(query): Params<SnapshotsQuery>) -> Result<Json<Value>> {
    caller.who.need_anywhere(Role::Reader, "seeing snapshots")?;
    let client = &caller.client;
    let mut all = match &query.path {
        Some(Path(path)) => snapshots_over(client, path, Time::ZERO).await?,
        None => Trees::new(client).listed_snapshots(None).await?,
    };
    all.sort_by_key(|listed| listed.snapshot.instant);
    Ok(Json(json!({ "snapshots": json_snapshots(&all), "now": Instant(client.now()) })))
}

async fn remove_snapshot(
    caller: DashboardCaller,
    Params(old): Params<OldSnapshot>,
) -> Result<Json<DoneResponse>> {
    caller.who.need_anywhere(Role::Writer, "removing a snapshot")?;
    Trees::new(&caller.client).remove_snapshot(&old.name, &SnapshotOf::Inode(old.inode.0)).await?;
    Ok(DONE)
}

async fn versions(caller: DashboardCaller, Params(query): Params<PastQuery>) -> Result<Json<Value>> {
    let client = &caller.client;
    let at = Instant::or_now(query.at);
    let above = query.path.0.parent();
    let mut all = client.at(at).versions(&query.path.0).await?;
    let is_former = !at.is_unset()
        && match client.directory(&above).await {
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => true,
            now => now?.inode() != client.at(at).directory(&above).await?.inode(),
        };
    let limit = query.limit.unwrap_or(VERSIONS).clamp(1, VERSIONS_MAX);
    let mut versions = Vec::new();
    while versions.len() < limit
        && let Some(version) = all.next().await?
    {
        let came = match version.came {
            Came::Replaced => "replaced",
            Came::From(_) => "moved",
            Came::Undeleted => "undeleted",
            _ => "created",
        };
        let went = version.went.as_ref().map(|went| match went {
            Went::Deleted => "deleted",
            Went::Replaced => "replaced",
            _ => "moved",
        });
        versions.push(json!({
            "kind": kind_of(version.target),
            "size": version.metadata.as_ref().filter(|found| !found.is_directory()).map(|found| found.size),
            "created_at": Instant(version.created_at),
            "died_at": version.died_at.map(Instant),
            "at": version.died_at.map_or(Instant(version.created_at), Instant::before),
            "came": came,
            "went": went,
            "by": version.ended_by,
        }));
    }
    Ok(Json(json!({
        "versions": versions,
        "more": all.next().await?.is_some(),
        "former_directory": is_former,
        "preview": crate::media::preview(query.path.0.name().unwrap_or_default()),
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_merges_bursts_of_changes_and_keeps_lone_changes_apart() {
        assert_eq!(moments(&[]), []);
        let replaced = [(Time(5), TimelineChange::Added), (Time(5), TimelineChange::Removed)];
        let moment = TimelineMark { at: Instant(Time(5)), before: Instant(Time(4)), added: 1, removed: 1 };
        assert_eq!(moments(&replaced), [moment]);
        let burst = (1..=5000).map(|n| (Time(n), TimelineChange::Added));
        let found = moments(&burst.chain([(Time(9000), TimelineChange::Removed)]).collect::<Vec<_>>());
        assert_eq!(found.len(), MOMENTS_MAX);
        assert_eq!(found.iter().map(|moment| moment.added).sum::<usize>(), 5000);
        assert_eq!(found.last().map(|last| (last.added, last.removed)), Some((0, 1)));
    }
}
