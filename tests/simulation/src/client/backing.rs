//! A simulated janitor's backups, as in `janitor/src/backups`. `backup/core` chooses the destinations, runs
//! their rounds, and computes the garbage horizon.
//!
//! Janitor 0 writes continuously. Janitor 1 models a janitor that was replaced without knowing it: it
//! occasionally continues with its old writers, and stalls in the middle of a round. In the `offsite`
//! workload, the bucket also receives the contents of files ([`offsite`]).

mod contents;
mod offsite;
mod place;
mod source;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use eggs_backup_core::horizon::{BackupPromise, BackupPromises};
use eggs_backup_core::lines::{self, BackupReview};
use eggs_backup_core::writer::{BackupRoundOptions, BackupSizeLimits, BackupWriterConfig};
use eggs_backup_core::{BackupError, BackupWriter, CutRetention, choose};
use eggs_proto::backups::OVERDUE_AFTER;
use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{BlockServiceId, GroupId, InodeId, ShardId, Time, pb};

use self::offsite::BucketRound;
use self::place::RemotePlace;
use self::source::{Leaders, UNANSWERED};
use super::calls::Calls;
use super::files::FileError;
use super::restriping::Gate;
use super::workload::Common;
use crate::WorkloadKind;
use crate::bug::Bug;
use crate::check::backups::EndedRound;
use crate::kernel::{MILLISECOND, SECOND};
use crate::nodes::{PendingRequest, go_on, whole_map};
use crate::violation::Check;

/// How long a request is retried before its round fails.
const PATIENCE: u64 = 3 * SECOND;
/// How long the bucket keeps a cut after the next cut was made.
const BUCKET_KEEPS: Duration = Duration::from_secs(5);
/// The percentage of requests before which a relieved janitor stalls for seconds.
const STALLS: u32 = 3;

/// The role of the janitor that writes a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Chosen,
    Relieved,
    /// The janitor that runs after the faults have ended. It keeps only one cut in the bucket, so that all
    /// garbage is erased.
    Finishing,
}

pub(super) struct BackupRunner {
    line: BackupContext,
    /// The promise of each chosen disk and of the bucket.
    promises: RefCell<BTreeMap<BlockServiceId, BackupPromise>>,
    /// The writer of each destination. A writer is removed from this map while its round runs.
    writers: RefCell<BTreeMap<BlockServiceId, BackupWriter<RemotePlace>>>,
    /// The start time of the last round, for [`Bug::HorizonBeforeManifest`].
    began: Cell<Time>,
    restripes: Rc<Gate>,
}

/// The context that a janitor needs to send requests.
#[derive(Clone)]
struct BackupContext {
    calls: Calls,
    common: Rc<Common>,
    role: Role,
    /// The review state, according to the cluster map of the last round.
    review: Rc<Cell<BackupReview>>,
}

/// The limit on the garbage that a shard may list, and the destinations whose backups stay intact if that
/// garbage is erased.
pub(super) struct Horizon {
    pub horizon: pb::GarbageHorizon,
    places: Vec<BlockServiceId>,
}

impl BackupContext {
    fn has_bug(&self, bug: Bug) -> bool {
        self.calls.port.cluster.bug == Some(bug)
    }

    fn until(&self) -> u64 {
        self.calls.port.now() + PATIENCE
    }

    async fn hesitate(&self, percent: u32) {
        let port = &self.calls.port;
        let pause_ms_max = match self.role {
            Role::Relieved if port.chance(STALLS) => 6000,
            Role::Chosen | Role::Relieved if port.chance(percent) => 300,
            _ => return,
        };
        port.sleep(port.below(pause_ms_max) as u64 * MILLISECOND).await;
    }
}

impl BackupRunner {
    pub fn new(calls: Calls, common: Rc<Common>, role: Role, restripes: Rc<Gate>) -> Rc<BackupRunner> {
        let promises =
            RefCell::new(common.bucket_id().map(|id| (id, BackupPromise::default())).into_iter().collect());
        let line = BackupContext { calls, common, role, review: Rc::default() };
        Rc::new(BackupRunner {
            line,
            promises,
            writers: RefCell::default(),
            began: Cell::default(),
            restripes,
        })
    }

    /// Whether the bucket gets the contents of files.
    pub fn has_contents(&self) -> bool {
        self.line.calls.port.cluster.workload == WorkloadKind::Offsite
    }

    /// Restripes random files, as a job does. This task runs concurrently with the janitor's rounds and is
    /// dropped with them.
    pub async fn restripe(self: Rc<Self>) {
        let calls = &self.line.calls;
        let port = &self.line.calls.port;
        loop {
            port.sleep(port.below(600) as u64 * MILLISECOND).await;
            let shard = ShardId(port.below(port.cluster.shards) as u8);
            let Ok(page) = calls.files_after(shard, 0, 0, self.line.until()).await else { continue };
            let Some(file) = page.files.get(port.below(page.files.len().max(1))) else { continue };
            let restriped = calls.replace_contents_through(&self.restripes, file, self.line.until()).await;
            if let Err(FileError::Wrong(what)) = restriped {
                self.line.common.history.borrow_mut().fail(Check::Repair, what);
            }
            self.use_restriped(InodeId(file.file)).await;
        }
    }

    /// In half of the runs, simulates a user accessing a file after its restripe, so that the file's change
    /// time does not reveal its age.
    pub async fn use_restriped(&self, file: InodeId) {
        let is_used = self.line.common.seed % 2 == 1 || self.line.has_bug(Bug::ChangedFileIsNew);
        if self.has_contents() && is_used {
            let calls = &self.line.calls;
            let until = self.line.until();
            let op =
                pb::SetAttributes { inode: file.0, atime: Some(calls.port.heard().0), ..Default::default() };
            let _ = calls.write(file.shard(), vec![Op::SetAttributes(op)], until).await;
        }
    }

    /// Runs backup rounds. This task runs concurrently with the janitor's rounds and is dropped with them.
    pub async fn run(self: Rc<Self>) {
        let port = &self.line.calls.port;
        loop {
            let pause_ms_max = match self.line.role {
                Role::Relieved => 8000,
                _ if self.has_contents() => 3000,
                _ => 600,
            };
            port.sleep(port.below(pause_ms_max) as u64 * MILLISECOND).await;
            if !self.line.common.backups.borrow().are_rounds_paused {
                self.round().await;
            }
        }
    }

    /// Runs a round for all destinations concurrently. Returns whether all of them succeeded.
    pub async fn round(self: &Rc<Self>) -> bool {
        let answer = self.line.calls.registry(whole_map(false), self.line.until()).await;
        let Ok(RegistryAnswer::Map(map)) = answer else { return false };
        let mut review = BackupReview::of(&map);
        review.kept_until.take_if(|_| self.line.has_bug(Bug::ThinsInDoubt));
        self.line.review.set(review);
        let is_added = map.backup_settings.as_ref().is_some_and(|settings| settings.bucket.is_some());
        if let Some(id) = self.line.common.bucket_id().filter(|_| self.has_contents() && !is_added) {
            self.line.add_bucket(id).await;
            return false;
        }
        let disks = self.choose(&map);
        let places = disks.iter().copied().chain(self.line.common.bucket_id());
        let round_of = |id| Box::pin(Rc::clone(self).round_of(id)) as PendingRequest<bool>;
        let mut rounds: Vec<_> = places.map(round_of).collect();
        let mut are_complete = !disks.is_empty();
        poll_fn(|_| {
            are_complete &= !go_on(&mut rounds).contains(&false);
            if rounds.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        if are_complete && self.line.role != Role::Relieved {
            for id in choose::abandoned(&map, &disks) {
                if let Err(error) = self.clear(id).await {
                    self.note_if_ahead(id, &error).await;
                }
            }
        }
        are_complete
    }

    async fn clear(&self, id: BlockServiceId) -> Result<(), BackupError> {
        let place = RemotePlace::to_clear(self.line.clone(), id);
        if let Some(newest) = eggs_backup_core::place::newest(&place).await? {
            let cluster = self.line.calls.port.cluster.id;
            lines::is_continued(&Leaders::new(self.line.clone()), cluster, id, &newest).await?;
        }
        match self.line.review.get().kept_until {
            Some(_) => Ok(()),
            None => eggs_backup_core::place::clear(&place).await,
        }
    }

    async fn note_if_ahead(&self, id: BlockServiceId, error: &BackupError) {
        let &BackupError::Ahead(cut) = error else { return };
        let cluster = &self.line.calls.port.cluster;
        if cluster.restores == 0 && cluster.bug.is_none() {
            let what = format!("BK-8: the backup of {id} counts as ahead of a cluster that has lost nothing");
            self.line.common.history.borrow_mut().fail(Check::Places, what);
        }
        let newer = pb::NewerBackup { block_service: id.0, cut: cut.0 };
        let change = Some(pb::change_backups::Change::NoteNewer(newer));
        let op = pb::registry_request::Op::ChangeBackups(pb::ChangeBackups { change });
        // Ignore the reply. The next map shows whether the registry received the request.
        let _ = self.line.calls.registry(op, self.line.until()).await;
    }

    pub fn horizon(&self, shard: ShardId) -> Horizon {
        let now = self.line.calls.port.time();
        let mut disks = self.promises.borrow().clone();
        let bucket_id = self.line.common.bucket_id();
        let bucket = bucket_id.and_then(|id| disks.remove(&id));
        let promises =
            BackupPromises { disks: disks.values().cloned().collect(), bucket, are_disks_full: false };
        let mut horizon = promises.horizon(shard.into(), now);
        // The BK-2 guarantee lapses after `OVERDUE_AFTER`. It covers a failing destination only while all
        // destinations are failing.
        let has_waited = now.since(Time(horizon.disks)) == OVERDUE_AFTER;
        let all_fail = disks.values().all(|promise| promise.is_failing);
        disks.retain(|_, promise| !has_waited && (all_fail || !promise.is_failing));
        if self.line.has_bug(Bug::HorizonBeforeManifest) {
            horizon.disks = self.began.get().0;
        }
        Horizon { horizon, places: disks.into_keys().chain(bucket_id).collect() }
    }

    /// Reports to the checker the garbage that was listed under a horizon.
    pub fn show_listed(&self, page: &pb::ListGarbageReply, horizon: &Horizon) {
        let common = &self.line.common;
        let defers = page.blocks.iter().any(|block| block.block_service == 0);
        common.backups.borrow_mut().count("listings that defer objects", defers);
        if let Err(what) = common.backups.borrow_mut().list(&page.blocks, &horizon.places) {
            common.history.borrow_mut().fail(Check::Horizon, what);
        }
    }

    fn choose(&self, map: &pb::ClusterMapReply) -> BTreeSet<BlockServiceId> {
        let mut promises = self.promises.borrow_mut();
        let current = promises.keys().copied().collect();
        let failing = promises.iter().filter(|(_, promise)| promise.is_failing).map(|(&id, _)| id).collect();
        let chosen = choose::disks(map, &current, &failing);
        promises.retain(|id, _| chosen.contains(id) || Some(*id) == self.line.common.bucket_id());
        self.writers.borrow_mut().retain(|id, _| promises.contains_key(id));
        for &id in &chosen {
            promises.entry(id).or_default().is_failing = false;
        }
        chosen
    }

    async fn round_of(self: Rc<Self>, id: BlockServiceId) -> bool {
        self.began.set(self.line.calls.port.time());
        let outcome = Box::pin(self.cut(id)).await;
        if let Err(error) = &outcome {
            self.line.common.backups.borrow_mut().count(kind_of(error), true);
            self.note_if_ahead(id, error).await;
        }
        let is_failing = matches!(outcome, Err(BackupError::Place(_)));
        self.promises.borrow_mut().entry(id).or_default().is_failing = is_failing;
        outcome.is_ok()
    }

    async fn cut(&self, id: BlockServiceId) -> Result<(), BackupError> {
        let leaders = Leaders::new(self.line.clone());
        let place = RemotePlace::new(self.line.clone(), id);
        let known = self.writers.borrow_mut().remove(&id);
        let mut writer = match known {
            Some(writer) => writer,
            None => BackupWriter::open(place.clone(), self.plan(id), &leaders).await?,
        };
        let began = self.line.calls.port.now();
        self.line.common.backups.borrow_mut().begin_round(id, self.line.role == Role::Relieved, began);
        let outcome = if self.has_contents() && Some(id) == self.line.common.bucket_id() {
            BucketRound::new(&self.line, &leaders, &mut writer).run(&self.restripes).await
        } else {
            writer.cut(&leaders, BackupRoundOptions::default()).await.map(|_| Ok(()))
        };
        match (&outcome, writer.newest()) {
            (Ok(_), Some(newest)) => {
                let ended = EndedRound { place: id, manifest: newest.clone(), began };
                self.line.common.backups.borrow_mut().ended.push(ended);
                self.promises.borrow_mut().insert(id, writer.promise());
            }
            (Err(BackupError::Overtaken), Some(newest)) if self.line.has_bug(Bug::StaleJanitorDeletes) => {
                place.delete_all_but(newest).await;
            }
            _ => {}
        }
        if !outcome.as_ref().is_err_and(BackupError::ends_writer) {
            self.writers.borrow_mut().insert(id, writer);
        }
        outcome?.map_err(BackupError::Contents)
    }

    fn plan(&self, place: BlockServiceId) -> BackupWriterConfig {
        let port = &self.line.calls.port;
        let keep = match self.line.role {
            _ if Some(place) != self.line.common.bucket_id() => CutRetention::Newest,
            Role::Finishing => CutRetention::For(Duration::ZERO),
            Role::Chosen | Role::Relieved => CutRetention::For(BUCKET_KEEPS),
        };
        let sizes = BackupSizeLimits {
            file_bytes: [4000, 30_000, 1 << 20][port.below(3)],
            tail_bytes: [0, 3000, 20_000][port.below(3)],
            log_bytes_min: [4000, 100_000][port.below(2)],
            runs_max: [3, 16][port.below(2)],
            log_age_max: Duration::from_secs(if place.0.is_multiple_of(2) { 20 } else { 86_400 }),
        };
        let groups = port.cluster.shards().map(GroupId::from).chain([GroupId::CROSSDIR]).collect();
        BackupWriterConfig { cluster: port.cluster.id, place, groups, keep, sizes }
    }
}

/// Returns the name under which the report counts this error.
fn kind_of(error: &BackupError) -> &'static str {
    match error {
        BackupError::Source(why) if why == UNANSWERED => "rounds without a leader",
        BackupError::Source(_) => "rounds given up",
        BackupError::Contents(_) => "rounds without all contents",
        BackupError::Place(_) => "rounds without their place",
        BackupError::Overtaken => "rounds overtaken",
        _ => "rounds that missed files",
    }
}
