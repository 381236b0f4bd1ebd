//! The summary at the top of the page: whether the files are safe, and which failures the cluster can
//! survive.
//!
//! The summary is computed from the map of the registry in this process, so it is available even while no
//! client can connect.

mod problems;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::routing::get;
use eggs_client::ListOptions;
use eggs_proto::access::Role;
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, Policies};
use eggs_proto::{InodeId, Time, flags, policy};
use eggs_report::{Backups, CanLose, doctor, is_root_served};
use eggs_shuckle_core::findings::{self, Finding};
use eggs_shuckle_core::repairs::{self, Emptying, count, emptying};
use eggs_shuckle_core::safety::{Devices, Safety, Spare, Unknown};
use eggs_shuckle_core::{Kind, State as Health, away};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::Routes;
use crate::caller::{DashboardCaller, RequestSender};
use crate::error::{ApiErrorCode, Result};
use crate::{DashboardState, text};

/// How long the summary is cached for all callers, so that many open pages cost no more than one.
const FRESH_FOR: Duration = Duration::from_millis(500);
/// How long to wait for the root directory's shard before falling back to its previous reply.
const ROOT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Recent(Mutex<SummaryCache>);

#[derive(Debug, Default)]
struct SummaryCache {
    answer: Option<(Instant, Value)>,
    root: Option<RootSummary>,
}

/// The parts of the summary that have to be fetched through a client.
#[derive(Debug)]
struct RootSummary {
    policies: Policies,
    is_empty: bool,
    /// When the registry first saw each problem. Empty until all hosts are upgraded.
    began: Vec<eggs_client::Problem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum SafetyVerdict {
    Safe,
    /// The cluster is healthy, but there is a single host or device whose loss it would not survive.
    #[serde(rename = "safe")]
    Readable,
    Attention,
    AtRisk,
    Lost,
    Unavailable,
    Unknown,
}

pub(super) fn routes() -> Routes {
    Routes::new().route("/answer", get(answer))
}

async fn answer(State(state): State<Arc<DashboardState>>, who: RequestSender) -> Result<Json<Value>> {
    who.need(Role::Reader, "viewing the cluster")?;
    let mut last = state.api.answer.0.lock().await;
    if let Some((_, answer)) = last.answer.as_ref().filter(|(made, _)| made.elapsed() < FRESH_FOR) {
        return Ok(Json(answer.clone()));
    }
    let (map, trouble) = state.registry.map().await.map_err(|why| ApiErrorCode::Unavailable.with(why))?;
    if trouble.is_none()
        && is_root_served(&map)
        && let Ok(Ok(root)) = timeout(ROOT_MAX, root(&state, who)).await
    {
        last.root = Some(root);
    }
    let policies = last.root.as_ref().map_or_else(|| policy::of_root(&map), |root| root.policies.clone());
    let found = match &trouble {
        Some(why) => vec![findings::without_registry(why)],
        None => doctor::detailed_findings(&map, &policies, std::slice::from_ref(&state.advertised)),
    };
    let (verdict, headline, detail) = judge(&map, trouble.as_deref(), &found);
    let problems = problems::cards(found, &map, last.root.as_ref().map_or(&[], |root| &root.began));
    let answer = json!({
        "state": verdict,
        "is_redundant": verdict == SafetyVerdict::Safe,
        "headline": headline,
        "detail": detail,
        "can_lose": trouble.is_none().then(|| CanLose::from(Safety::of(&map))),
        "backups": Backups::of(&map).filter(|_| trouble.is_none()),
        "problems": problems,
        "is_empty": last.root.as_ref().is_some_and(|root| root.is_empty),
        "now": text::Instant(Time(map.now)),
    });
    last.answer = Some((Instant::now(), answer.clone()));
    Ok(Json(answer))
}

async fn root(state: &DashboardState, who: RequestSender) -> Result<RootSummary> {
    let caller = DashboardCaller::connect(state, who).await?;
    let first = async |dead| {
        let options = ListOptions { dead, page: 1, ..ListOptions::default() };
        caller.client.list_inode(InodeId::ROOT, options).without_asking_about_moves().next().await
    };
    let is_empty = first(false).await?.is_none() && first(true).await?.is_none();
    let began = caller.client.problems().await.unwrap_or_default();
    Ok(RootSummary { policies: caller.client.policies("/").await?.effective, is_empty, began })
}

/// Returns the safety verdict, with a headline and a detail sentence. Files are called safe only if,
/// according to the safety model, each of them would survive the loss of a host and the loss of a device.
fn judge(map: &ClusterMapReply, trouble: Option<&str>, found: &[Finding]) -> (SafetyVerdict, String, String) {
    let safety = Safety::of(map);
    let at_risk = repairs::files_at_risk(map).unwrap_or_default();
    let title = |kind| Some(found.iter().find(|finding| finding.kind == kind)?.title.clone());
    let files = |number| count(number, "file", "files");
    let (verdict, headline, detail) = if let Some(why) = trouble {
        (SafetyVerdict::Unavailable, "the cluster is not responding".to_owned(), why.to_owned())
    } else if let Some(lost) = title(Kind::DataLost) {
        (SafetyVerdict::Lost, "some files are damaged".to_owned(), lost)
    } else if let Some(worst) = found.iter().find(|worst| worst.state == Health::Unavailable) {
        (SafetyVerdict::Unavailable, "some files cannot be reached".to_owned(), worst.text.clone())
    } else if at_risk.unreadable > 0 {
        let headline = format!("{} cannot be read", files(at_risk.unreadable));
        (SafetyVerdict::Unavailable, headline, "bring the offline disks back online".to_owned())
    } else if let Some(bucket) = unreadable(map).find(|info| flags::is_bucket(info.flags) && info.blocks > 0)
    {
        // Unreadable buckets are checked separately, because the safety model counts only disks.
        let headline = format!("files that are only in {} cannot be read", bucket.path);
        (
            SafetyVerdict::Unavailable,
            headline,
            "they can be read again once the bucket is reachable".to_owned(),
        )
    } else if at_risk.files > 0 {
        let headline = format!("no redundancy is left in {}", files(at_risk.files));
        (SafetyVerdict::AtRisk, headline, "do not take any more disks offline".to_owned())
    } else if let Some(exposed) = title(Kind::Exposed) {
        (SafetyVerdict::AtRisk, "some files depend on one host".to_owned(), exposed)
    } else {
        let can_lose = format!("you can lose {safety}");
        let has_problems = !found.iter().all(Finding::is_note);
        match safety.spare {
            // This state lasts for a few seconds after each change to the disks.
            Err(Unknown::Shards(shards)) => {
                let detail = format!("{} still counting", count(shards.into(), "shard is", "shards are"));
                (SafetyVerdict::Unknown, "checking how many failures can be tolerated".to_owned(), detail)
            }
            Err(Unknown::Upgrade) => (
                SafetyVerdict::Unknown,
                "it is not yet known how many failures can be tolerated".to_owned(),
                safety.to_string(),
            ),
            Ok(Spare { disks: Some(0), .. }) if lacks_blocks(map) => {
                (SafetyVerdict::AtRisk, "some files may be at risk".to_owned(), can_lose)
            }
            Ok(Spare { disks: Some(0), .. })
                if safety.spans.is_some_and(|spans| spans.without_parity == 0) && has_closed_disk(map) =>
            {
                (SafetyVerdict::Attention, "new files get no redundancy".to_owned(), can_lose)
            }
            Ok(Spare { disks: Some(0), .. }) => {
                (SafetyVerdict::Attention, "some files have no redundancy".to_owned(), can_lose)
            }
            Ok(_) if title(Kind::Full).is_some() => (
                SafetyVerdict::Attention,
                "large files cannot be stored".to_owned(),
                format!("all files are readable, and {can_lose}"),
            ),
            Ok(spare) => {
                let (verdict, headline, detail) = all_readable(map, &safety, spare, can_lose);
                (if has_problems { SafetyVerdict::Attention } else { verdict }, headline.to_owned(), detail)
            }
        }
    };
    (verdict, sentence(&headline), sentence(&detail))
}

/// Returns the verdict, its headline and its detail sentence for a cluster that can afford to lose a disk, or
/// that has no blocks.
fn all_readable(
    map: &ClusterMapReply,
    safety: &Safety,
    spare: Spare,
    can_lose: String,
) -> (SafetyVerdict, &'static str, String) {
    let devices = safety.devices.as_ref();
    let outcome = devices.and_then(Devices::outcome);
    if devices.is_some_and(|devices| devices.has_everything) {
        return (
            SafetyVerdict::Readable,
            "all files are readable, on one device",
            outcome.unwrap_or(can_lose),
        );
    }
    if spare.hosts > 0
        && devices.is_some_and(|devices| devices.spare != Some(0) && devices.metadata_spare > 0)
    {
        return (SafetyVerdict::Safe, "all files are safe", can_lose);
    }
    let with_metadata = map.stores.iter().map(|store| &store.host).collect::<BTreeSet<_>>();
    let with_blocks = map.block_services.iter().map(away::host).collect::<BTreeSet<_>>();
    let is_one_host = map.replicas <= 1 && with_metadata.len() <= 1 && with_blocks.len() <= 1;
    if !is_one_host || safety.shared_devices().is_some() {
        return (SafetyVerdict::Readable, "all files are readable", can_lose);
    }
    let names =
        outcome.unwrap_or_else(|| "names and directories are on one disk only, so keep a backup".to_owned());
    let detail = match spare.disks.map(|disks| count(disks.into(), "disk", "disks")) {
        Some(disks) => format!("contents survive the loss of any {disks}; {names}"),
        None => names,
    };
    (SafetyVerdict::Readable, "all files are readable, on one host", detail)
}

/// The disks and buckets that were not emptied, so files may need them.
fn needed(map: &ClusterMapReply) -> impl Iterator<Item = &BlockServiceInfo> {
    let empty = emptying(map).into_iter().filter(|(_, state)| *state == Emptying::Empty);
    let empty = empty.map(|(info, _)| info.id).collect::<BTreeSet<_>>();
    map.block_services.iter().filter(move |info| !empty.contains(&info.id))
}

/// The disks and buckets that files may need, and that cannot be read now.
pub(super) fn unreadable(map: &ClusterMapReply) -> impl Iterator<Item = &BlockServiceInfo> {
    needed(map).filter(|info| !flags::readable(info.flags))
}

/// Whether blocks that files need cannot be read now.
fn lacks_blocks(map: &ClusterMapReply) -> bool {
    needed(map).any(BlockServiceInfo::may_lack_blocks)
}

fn has_closed_disk(map: &ClusterMapReply) -> bool {
    map.block_services.iter().any(|info| info.read_only || !flags::writable(info.flags))
}

fn sentence(words: &str) -> String {
    let mut letters = words.chars();
    let first = letters.next().map(|first| first.to_ascii_uppercase());
    first.into_iter().chain(letters).chain(['.']).collect()
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb;

    use super::*;

    /// Twelve disks on three hosts, and files of 4 + 2 blocks.
    fn map() -> ClusterMapReply {
        let disk = |id: u64| pb::BlockServiceInfo {
            id,
            failure_domain: format!("host{}", id % 3),
            host: format!("host{}", id % 3),
            capacity_bytes: 1 << 40,
            available_bytes: 1 << 40,
            ..pb::BlockServiceInfo::default()
        };
        let shape = pb::Shape { data: 4, parity: 2, in_domains: vec![2, 2, 2], ..pb::Shape::default() };
        let shapes = vec![pb::ShapeCount { shape: Some(shape), spans: 5, files: 5 }];
        let counts = Some(pb::SpanCounts { shapes, ..Default::default() });
        let spans = Some(pb::ClusterSpans { counts, ..Default::default() });
        ClusterMapReply { block_services: (1..=12).map(disk).collect(), spans, ..eggs_report_fixture::map() }
    }

    #[test]
    fn files_are_safe_only_with_a_disk_to_spare() {
        let mut map = map();
        let (verdict, headline, detail) = judge(&map, None, &[]);
        assert_eq!(
            (verdict, &*headline, &*detail),
            (SafetyVerdict::Safe, "All files are safe.", "You can lose any 1 host or 2 disks.")
        );
        assert_eq!(judge(&map, Some("no quorum"), &[]).0, SafetyVerdict::Unavailable);
        map.block_services[0].flags = flags::LOST;
        let problems = findings::of(&map);
        assert_eq!(judge(&map, None, &problems).0, SafetyVerdict::Attention);
        map.block_services[1].flags = flags::STALE;
        assert_eq!(judge(&map, None, &problems).0, SafetyVerdict::AtRisk);
        map.spans = None;
        assert_eq!(judge(&map, None, &problems).0, SafetyVerdict::Unknown);
    }

    #[test]
    fn files_are_not_safe_while_their_bucket_is_offline() {
        let mut map = map();
        let flags = flags::BUCKET | flags::LOST;
        let path = "s3://cold".to_owned();
        map.block_services.push(BlockServiceInfo { id: 13, flags, path, ..BlockServiceInfo::default() });
        assert_eq!(judge(&map, None, &[]).1, "All files are safe.", "the bucket has no blocks");
        map.block_services[12].blocks = 1;
        let (verdict, headline, _) = judge(&map, None, &[]);
        assert_eq!(
            (verdict, &*headline),
            (SafetyVerdict::Unavailable, "Files that are only in s3://cold cannot be read.")
        );
    }

    #[test]
    fn verdict_is_readable_instead_of_safe_without_a_device_to_spare() {
        let mut map = map();
        map.stores.iter_mut().for_each(|store| store.device = 1);
        assert_eq!(judge(&map, None, &[]).1, "All files are readable.");
        map.block_services.iter_mut().for_each(|disk| disk.device = 1);
        let (verdict, headline, detail) = judge(&map, None, &[]);
        assert_eq!(
            (verdict, &*headline),
            (SafetyVerdict::Readable, "All files are readable, on one device.")
        );
        assert_eq!(json!(verdict), "safe", "as in 0.4.0");
        assert!(detail.starts_with("All 12 disks and the metadata are on one device"), "{detail}");
    }

    #[test]
    fn verdict_is_readable_instead_of_safe_without_a_host_to_spare() {
        let mut map = map();
        map.stores[0].alive = false;
        assert_eq!(judge(&map, None, &[]).1, "All files are readable.");
    }
}
