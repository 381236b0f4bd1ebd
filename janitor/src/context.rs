//! State shared by all parts of the janitor.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use eggs_client::upkeep::Upkeep;
use eggs_client::{Client, ClientError};
use eggs_daemon::registry::{MapWatch, Registry, RegistryCallError};
use eggs_janitor_core::backlog::Backlog;
use eggs_janitor_core::collect::{Pinned, PreviousVisits, VisitCooldowns};
use eggs_janitor_core::effort::{Lateness, Momentum};
use eggs_janitor_core::garbage::Referred;
use eggs_janitor_core::parts::FinishedJobParts;
use eggs_janitor_core::settled::SettledDirectories;
use eggs_janitor_core::share::Headway;
use eggs_janitor_core::tiers::{Spent, Step};
use eggs_janitor_core::totals::Propagated;
use eggs_janitor_core::{Disks, Share};
use eggs_proto::limits::{GRACE, LEVEL_LOANS, LEVEL_MOVES_IN_WRITING, LEVEL_PAST, NOTHING_AT_RISK};
use eggs_proto::pb::JanitorTaskKind::{JanitorTaskCollect, JanitorTaskRepair};
use eggs_proto::pb::registry_reply::Result as Answer;
use eggs_proto::pb::registry_request::Op;
use eggs_proto::{BlockServiceId, ShardId, Time, flags, pb};
use eggs_rules::doubt::DestructiveWork;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::args::Settings;
use crate::backups::BackupTracker;
use crate::budget::TransferBudget;
use crate::progress::Board;

/// Number of files in one page of a listing. Their spans are read before the next page.
pub(crate) const PAGE: u32 = 512;
const COLLECT_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct JanitorContext {
    pub client: Client,
    pub upkeep: Upkeep,
    pub registry: Registry,
    pub map: MapWatch,
    pub settings: Settings,
    /// An id chosen randomly at each start, so that the registry can distinguish janitors.
    pub boot: u64,
    pub board: Board,
    pub backups: BackupTracker,
    pub repair: TransferBudget,
    pub scrub: TransferBudget,
    /// The bytes and requests that tiering and backups have sent to buckets today.
    spent: Mutex<Spent>,
    /// Signals that there is garbage, because blocks were replaced.
    pub garbage: Notify,
    /// Number of times that this janitor has created garbage, which may be in the shards of other janitors.
    garbage_made: AtomicU64,
    /// Findings from erasing garbage that are reported to the chosen (lead) janitor, which acts on them.
    pub referred: Mutex<Referred>,
    /// Signals that there may be something to repair.
    pub damage: Notify,
    /// Signals that a shard may have lost shared references (loans).
    pub unsure: Notify,
    /// The shards that had file versions marked for restriping in the last garbage round.
    pub marked: watch::Sender<BTreeSet<ShardId>>,
    /// Total size of all blocks that this janitor has written.
    pub bytes_moved: AtomicU64,
    pub headway: Mutex<Headway>,
    /// Disks that this janitor has found empty.
    pub found_empty: Mutex<BTreeSet<BlockServiceId>>,
    /// The objects in buckets that were reported and found to have corrupt contents, and when they were read.
    pub corrupt_objects: Mutex<std::collections::BTreeMap<u64, std::time::Instant>>,
    /// Files without redundancy, while disks are missing.
    pub at_risk: Mutex<pb::FilesAtRisk>,
    /// Removed directories that still have grants or access keys.
    pub lost_directories: Mutex<pb::LostDirectories>,
    /// Quotas that are nearly full, and directories without parity.
    pub limits: Mutex<pb::LimitsReport>,
    /// History that only snapshots keep.
    pub pinned: Mutex<Pinned>,
    /// The entries that the collector still has to remove.
    pub backlog: Mutex<Backlog>,
    /// How long the collector's backlog has been waiting.
    pub lateness: Mutex<Lateness>,
    pub momentum: Mutex<Momentum>,
    pub settled: Mutex<SettledDirectories>,
    /// The state from which the collector's scans of indexed directories resume (GC-16).
    pub last_looks: Mutex<PreviousVisits>,
    /// Large directories with object versions that the collector has read recently, and skips for now
    /// (GC-18).
    pub rests: Mutex<VisitCooldowns>,
    /// The parts of shared collection jobs that this janitor has finished.
    pub parts: Mutex<FinishedJobParts>,
    /// The progress of jobs that the registry has not stored yet.
    pub jobs: Mutex<Vec<pb::JobProgress>>,
    /// The instant up to which totals have been propagated.
    pub propagated: Mutex<Propagated>,
}

impl JanitorContext {
    pub fn new(
        client: Client,
        registry: Registry,
        map: MapWatch,
        settings: Settings,
        boot: u64,
    ) -> JanitorContext {
        let mb = |rate: u64| rate.saturating_mul(1_000_000);
        JanitorContext {
            repair: TransferBudget::new(
                mb(settings.repair_rate),
                settings.disk_share,
                settings.repair_memory,
            ),
            scrub: TransferBudget::new(mb(settings.scrub_rate), settings.disk_share, 1),
            upkeep: Upkeep::new(&client),
            client,
            registry,
            map,
            settings,
            boot,
            board: Board::default(),
            backups: BackupTracker::default(),
            spent: Mutex::default(),
            garbage: Notify::new(),
            garbage_made: AtomicU64::new(0),
            referred: Mutex::default(),
            damage: Notify::new(),
            unsure: Notify::new(),
            marked: watch::Sender::default(),
            bytes_moved: AtomicU64::new(0),
            headway: Mutex::default(),
            found_empty: Mutex::default(),
            corrupt_objects: Mutex::default(),
            at_risk: Mutex::default(),
            lost_directories: Mutex::default(),
            limits: Mutex::default(),
            pinned: Mutex::default(),
            backlog: Mutex::default(),
            lateness: Mutex::default(),
            momentum: Mutex::default(),
            settled: Mutex::default(),
            last_looks: Mutex::default(),
            rests: Mutex::default(),
            parts: Mutex::default(),
            jobs: Mutex::default(),
            propagated: Mutex::default(),
        }
    }

    pub fn now(&self) -> Time {
        self.client.now()
    }

    pub fn disks(&self) -> Disks {
        Disks::of(&self.map.get())
    }

    /// Returns whether blocks of files that are still being written can be moved.
    pub fn moves_in_writing(&self) -> bool {
        self.map.get().level >= LEVEL_MOVES_IN_WRITING
    }

    /// Whether the registry has chosen this janitor for the work that is not shared.
    pub fn works(&self) -> bool {
        self.is_chosen(&self.map.get())
    }

    pub fn is_chosen(&self, map: &pb::ClusterMapReply) -> bool {
        map.janitor.as_ref().is_some_and(|janitor| janitor.alive && janitor.boot == self.boot)
    }

    /// Whether the cluster has switched to the feature level with snapshots and collection.
    pub fn has_past(&self) -> bool {
        self.map.get().level >= LEVEL_PAST
    }

    /// Whether the cluster has switched to the feature level at which files share contents.
    pub fn has_loans(&self) -> bool {
        self.map.get().level >= LEVEL_LOANS
    }

    /// Returns whether history may be collected, which requires that no clock jump or restore is suspected.
    pub fn collects(&self) -> bool {
        self.has_past() && !DestructiveWork::Collection.waits(&self.map.get())
    }

    /// Returns the grace period for which every deleted entry is retained, in nanoseconds.
    pub fn grace_ns(&self) -> u64 {
        match self.map.get().grace_ns {
            0 => u64::try_from(GRACE.as_nanos()).unwrap_or(u64::MAX),
            grace => grace,
        }
    }

    pub async fn until_it_works(&self) {
        self.until(|map| self.is_chosen(map)).await;
    }

    /// The files that this janitor repairs, scrubs and moves now.
    pub fn share(&self) -> Share {
        Share::of(&self.map.get(), self.boot)
    }

    pub async fn until_it_shares(&self) -> Share {
        self.until(|map| Share::of(map, self.boot) != Share::NONE).await;
        self.share()
    }

    /// Returns this janitor's current share of collection, tiering, totals and exports. While shares change,
    /// two janitors may have the same share.
    pub fn maintenance_share(&self) -> Share {
        Share::of_upkeep(&self.map.get(), self.boot)
    }

    /// Waits until a job that can be postponed should begin its next round, which requires a map that
    /// satisfies `holds`. Also pauses while the cluster is short of CPU, so that maintenance leaves the CPU
    /// to users.
    pub async fn until_next_round(&self, holds: impl Fn(&pb::ClusterMapReply) -> bool) {
        let rest = self.registry.rest();
        if !rest.is_zero() {
            tokio::time::sleep(rest).await;
        }
        self.until(holds).await;
    }

    /// Waits for a map that satisfies `holds`.
    pub async fn until(&self, holds: impl Fn(&pb::ClusterMapReply) -> bool) {
        let mut maps = self.map.receiver();
        let over = maps.wait_for(|map| holds(map)).await.is_err();
        if over {
            // There are no more maps, because the daemon is about to end.
            std::future::pending::<()>().await;
        }
    }

    /// Returns the disks that should be emptied and that this janitor or another one has found to have no
    /// blocks left.
    pub fn empty(&self) -> BTreeSet<BlockServiceId> {
        let mut empty = self.found_empty.lock().clone();
        let map = self.map.get();
        let done = disk_repairs(&map).filter(|task| task.least_redundancy == NOTHING_AT_RISK);
        empty.extend(done.map(|task| BlockServiceId(task.about)));
        empty
    }

    /// Returns whether some disks still have to be emptied. Optional moves wait for these disks.
    pub fn is_repairing(&self) -> bool {
        let map = self.map.get();
        let empty = self.empty();
        let mut emptied = map.block_services.iter().filter(|info| info.flags & flags::DECOMMISSIONED != 0);
        emptied.any(|info| !empty.contains(&BlockServiceId(info.id)))
    }

    /// Returns whether backups have failed for so long that erasing garbage no longer waits for them.
    /// Optional block moves then stop, because each one erases blocks that the last backup references.
    pub fn are_backups_overdue(&self) -> bool {
        eggs_proto::backups::are_overdue(&self.map.get())
    }

    /// Returns whether the janitor may make moves that were not requested and add no safety. While erasure is
    /// suspended, such moves would fill the disks.
    pub fn may_tidy(&self) -> bool {
        !self.are_backups_overdue() && !DestructiveWork::Erasure.waits(&self.map.get())
    }

    /// Charges a tiering step to the daily budget for sending to buckets.
    pub fn spend(&self, step: Step, span: &pb::Span) -> Result<(), ClientError> {
        let bytes_max = self.settings.cloud_daily_gb.saturating_mul(1_000_000_000);
        let limits = (bytes_max, self.settings.cloud_daily_requests);
        let now = self.now();
        let by_others = Spent::of_others(others(&self.map.get(), self.boot), now);
        if self.spent.lock().take(step, span, limits, by_others, now) {
            return Ok(());
        }
        let why = "today's budget is used up (--cloud-daily-gb, --cloud-daily-requests)";
        Err(ClientError::Invalid(why.to_owned()))
    }

    /// Wakes the erasers of all janitors.
    pub fn made_garbage(&self) {
        self.garbage_made.fetch_add(1, Ordering::Relaxed);
        self.garbage.notify_one();
    }

    fn maintenance_report(&self) -> pb::JanitorUpkeep {
        let spent = self.spent.lock().report();
        let garbage_made = self.garbage_made.load(Ordering::Relaxed);
        let mut report = pb::JanitorUpkeep { garbage_made, parts: self.parts.lock().report(), ..spent };
        self.referred.lock().report(&mut report);
        report
    }

    /// Builds the backup report. The limits on which garbage may be erased (horizons) make every cluster map
    /// larger, so they are omitted if this is the only janitor.
    fn backup_report(&self) -> pb::BackupReport {
        let map = self.map.get();
        let now = self.now();
        let mut report = self.backups.report(now);
        if others(&map, self.boot).next().is_some()
            && let Some(promises) = self.backups.promises(&map)
        {
            promises.publish(&mut report, now);
        }
        report
    }

    /// The time between two rounds of the collector.
    pub fn collect_interval(&self) -> Duration {
        self.settings.collect_interval.max(COLLECT_INTERVAL_MIN)
    }

    /// Removes the reports about blocks that are intact again, marks the blocks that cannot be rebuilt, and
    /// returns all remaining reports.
    pub async fn bad_blocks(
        &self,
        changes: pb::ListBadBlocks,
    ) -> Result<Vec<pb::BadBlock>, RegistryCallError> {
        match self.registry.call(Op::ListBadBlocks(changes)).await? {
            Answer::ListBadBlocks(reply) => Ok(reply.blocks),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the blocks that readers and scrub have reported, or an empty list if the registry does not
    /// reply.
    pub async fn reports(&self) -> Vec<pb::BadBlock> {
        self.bad_blocks(pb::ListBadBlocks::default()).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot get the reported bad blocks");
            Vec::new()
        })
    }

    /// Builds a heartbeat. A janitor reports no tasks unless it is the chosen (lead) janitor or has a share
    /// of the work.
    pub fn heartbeat(&self, host: &str, address: &str) -> Op {
        let works = self.works();
        let share = self.share();
        let mut tasks = if works || share != Share::NONE { self.board.tasks(self.now()) } else { Vec::new() };
        let mut collecting = tasks.iter_mut().filter(|task| task.kind() == JanitorTaskCollect);
        if let Some(task) = collecting.find(|task| task.about == 0) {
            let pinned = self.pinned.lock().total();
            (task.files_pinned, task.bytes_pinned) = (pinned.entries, pinned.bytes);
            self.backlog.lock().report(task, self.now());
            self.lateness.lock().report(task, self.collect_interval(), self.now());
        }
        let jobs = progress_to_report(&mut self.jobs.lock(), works);
        Op::RegisterJanitor(pb::RegisterJanitor {
            boot: self.boot,
            host: host.to_owned(),
            address: address.to_owned(),
            tasks,
            jobs,
            outlooks: if works { self.board.outlooks.lock().clone() } else { Vec::new() },
            at_risk: works.then(|| *self.at_risk.lock()),
            lost_directories: works.then(|| self.lost_directories.lock().clone()),
            limits: works.then(|| self.limits.lock().clone()),
            backups: works.then(|| self.backup_report()),
            share: Some(share.into()),
            totals: Some(self.propagated.lock().report(self.maintenance_share(), &self.map.get())),
            stuck: self.headway.lock().wants_relief(self.now()),
            bytes_moved: self.bytes_moved.load(Ordering::Relaxed),
            upkeep: Some(self.maintenance_report()),
            divides_finely: true,
        })
    }
}

/// Returns the maintenance reports of all janitors except the one with this `boot` id.
pub(crate) fn others(map: &pb::ClusterMapReply, boot: u64) -> impl Iterator<Item = &pb::JanitorUpkeep> {
    let members = map.janitor.iter().flat_map(|janitor| &janitor.members);
    members.filter(move |member| member.boot != boot).filter_map(|member| member.upkeep.as_ref())
}

/// The progress of all janitors together on each disk that should be emptied.
pub(crate) fn disk_repairs(map: &pb::ClusterMapReply) -> impl Iterator<Item = &pb::JanitorTask> {
    let tasks = map.janitor.iter().flat_map(|janitor| &janitor.tasks);
    tasks.filter(|task| task.kind() == JanitorTaskRepair && task.about != 0)
}

/// Returns the job progress to report. A janitor that is no longer the chosen one discards its progress,
/// because another janitor has continued the jobs and the registry's version is authoritative.
fn progress_to_report(jobs: &mut Vec<pb::JobProgress>, works: bool) -> Vec<pb::JobProgress> {
    if !works {
        jobs.clear();
    }
    jobs.clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn janitor_chosen_again_reports_no_stale_job_progress() {
        let mut jobs = vec![pb::JobProgress { id: 1, ..Default::default() }];
        assert_eq!(progress_to_report(&mut jobs, true).len(), 1);
        assert_eq!(progress_to_report(&mut jobs, false), []);
        assert_eq!(progress_to_report(&mut jobs, true), [], "the registry has it from the other one");
    }
}
