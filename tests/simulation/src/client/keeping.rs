//! History retention: clients set policies, take snapshots, and send keep-alives for the files that they
//! read.

use eggs_proto::pb::registry_reply::Result as RegistryAnswer;
use eggs_proto::pb::registry_request::Op as RegistryOp;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, Retry, ServiceError, ShardError, Time, pb};

use super::alone::DirectoryOpRoute;
use super::calls::{GaveUp, refusal};
use super::files::one;
use super::workload::Workload;
use crate::bug::Bug;
use crate::history::{Claim, Outcome};
use crate::kernel::{MILLISECOND, SECOND};

/// The retention periods from which policies choose.
const KEEP: [u64; 4] = [0, 2 * SECOND, 6 * SECOND, 30 * SECOND];
/// How many times a file is saved under [`Bug::ThinnedIsAbsent`]. Policies then keep one old version.
const SAVED: usize = 4;

impl Workload {
    pub(super) async fn keep(&self) {
        // Wait long enough after the upgrade that, despite clock skew, every shard already kept history at a
        // snapshot's instant.
        let apart = if self.port().cluster.has_near_clocks() { 2 * SECOND } else { 15 * SECOND };
        if self.common.raised_at.get().is_none_or(|raised_at| self.port().now() < raised_at + apart) {
            return;
        }
        // Refresh first, because the last cluster time that this client has seen may be old.
        self.calls.refresh().await;
        match self.port().below(10) {
            0..3 => {
                self.set_policy().await;
                if self.thins() {
                    let edge = self.edge();
                    for _ in 0..SAVED {
                        self.put_small_at(edge.clone(), pb::Replace::File).await;
                    }
                }
            }
            3..6 => {
                let directory = if self.port().chance(25) { InodeId::ROOT } else { self.directory() };
                self.make_snapshot(directory, self.port().below(1000) as u64 * MILLISECOND).await;
            }
            6 => self.snapshot_and_move().await,
            7 => self.remove_snapshot().await,
            _ => self.hold().await,
        }
    }

    /// Returns whether this run deliberately makes names lose old versions while their directories stay
    /// readable. That rarely happens by chance: collecting an entry without a newer version cuts off the
    /// history of its whole directory, which hides the state of the individual names.
    fn thins(&self) -> bool {
        self.port().cluster.bug == Some(Bug::ThinnedIsAbsent)
    }

    async fn set_policy(&self) {
        let directory = if self.port().chance(40) { InodeId::ROOT } else { self.directory() };
        // In half of the runs no policy limits the number of versions, so entries expire by age alone.
        let counts = self.common.seed.is_multiple_of(2) && self.port().chance(50);
        let mut set = pb::Kept {
            keep_ns: Some(KEEP[self.port().below(KEEP.len())]),
            versions: counts.then(|| self.port().below(3) as u32),
            ..pb::Kept::default()
        };
        if self.thins() {
            (set.keep_ns, set.versions) = (KEEP.last().copied(), Some(1));
        }
        let now = self.port().chance(85);
        let policy = vec![Claim::Policy { directory, kept: set, now }];
        let id = self.begin(format!("policy of {directory}: {set:?}"), policy.clone());
        let op = pb::SetRetention { directory: directory.0, set: Some(set), now, ..Default::default() };
        let written =
            self.calls.write(directory.shard(), vec![Op::SetRetention(op)], self.calls.patience()).await;
        self.common.look_at_all.set(true);
        let Ok(Ok(result)) = written.map(one) else { return self.gave_up(id) };
        match refusal(&result) {
            None => self.end(id, Outcome::Acknowledged, policy),
            Some(ShardError::NotFound) => {
                let claims = vec![Claim::Gone(directory), Claim::PurgedInode(directory)];
                self.refused(id, Claim::AnyOf(claims));
            }
            // The policy was changed too often, or the shard returned transient errors until the deadline.
            Some(ShardError::Malformed) if !now => self.end(id, Outcome::Refused, Vec::new()),
            Some(error) if error.retry() != Retry::Never => self.end(id, Outcome::Refused, Vec::new()),
            Some(error) => self.fail(id, &format!("refused with {error:?}")),
        }
    }

    /// Takes a snapshot of a directory, moves the directory away, and removes its former parent (GC-9). This
    /// sequence rarely happens by chance.
    async fn snapshot_and_move(&self) {
        let Some(above) = self.make_for_trap(self.directory()).await else { return };
        let Some(top) = self.make_for_trap(above.1).await else { return };
        self.make_snapshot(top.1, 0).await;
        let new = self.trap_name(above.0.directory);
        if self.move_to(top, new, pb::Replace::Refuse, DirectoryOpRoute::Coordinator).await {
            self.remove(above, DirectoryOpRoute::Any).await;
        }
    }

    /// Takes a snapshot of the instant `back` nanoseconds ago.
    async fn make_snapshot(&self, directory: InodeId, back: u64) {
        let at = Time(self.port().heard().0.saturating_sub(back));
        let name = format!("{}{:x}", self.prefix, self.port().below(1 << 30));
        let made = vec![Claim::Pinned { directory, name: name.clone(), at }];
        let id = self.begin(format!("snapshot {name} of {directory} at {at:?}"), made.clone());
        let pin = pb::Pin { name: name.clone(), directory: directory.0, instant: at.0, ..pb::Pin::default() };
        let op = RegistryOp::PutPin(pb::PutPin { pin: Some(pin), is_of_now: false });
        match self.calls.registry(op, self.calls.patience()).await {
            Ok(RegistryAnswer::Pin(_)) => {
                self.common.snapshots.borrow_mut().push((directory, name));
                self.end(id, Outcome::Acknowledged, made);
            }
            // The request took so long that the instant is now too old.
            Ok(RegistryAnswer::Error(_)) => self.end(id, Outcome::Refused, Vec::new()),
            Err(GaveUp) => self.gave_up(id),
            Ok(other) => self.fail(id, &format!("answered {other:?}")),
        }
    }

    async fn remove_snapshot(&self) {
        let snapshot = {
            let mut snapshots = self.common.snapshots.borrow_mut();
            match snapshots.len() {
                0 => return,
                len => snapshots.swap_remove(self.port().below(len)),
            }
        };
        let (directory, name) = snapshot;
        let removed = vec![Claim::Unpinned { directory, name: name.clone() }];
        let id = self.begin(format!("remove snapshot {name} of {directory}"), removed.clone());
        let op = RegistryOp::DeletePin(pb::DeletePin { name, directory: directory.0, ..Default::default() });
        let is_remembered = self.calls.registry_remembers();
        let answer = self.calls.registry(op, self.calls.patience()).await;
        self.common.look_at_all.set(true);
        match answer {
            // No other client removes this snapshot, so the removal must succeed even if it was retried
            // (RG-31).
            Ok(RegistryAnswer::Error(error)) if is_remembered => {
                self.fail(id, &format!("refused: {error:?}"));
            }
            // Below level 3, the retry after a lost reply reports that the snapshot does not exist.
            Ok(RegistryAnswer::Pin(_) | RegistryAnswer::Error(_)) => {
                self.end(id, Outcome::Acknowledged, removed);
            }
            Err(GaveUp) => self.gave_up(id),
            Ok(other) => self.fail(id, &format!("answered {other:?}")),
        }
    }

    async fn hold(&self) {
        let edge = self.used_edge();
        let Some(file) = self.find(&edge).await.filter(|inode| !inode.is_directory()) else { return };
        let id = self.begin(format!("hold {file}"), Vec::new());
        let op = Op::HoldFiles(pb::HoldFiles { files: vec![file.0], ..Default::default() });
        let written = self.calls.write(file.shard(), vec![op], self.calls.patience()).await;
        let Ok(Ok(result)) = written.map(one) else { return self.gave_up(id) };
        match refusal(&result) {
            None => self.end(id, Outcome::Acknowledged, vec![Claim::Held(file)]),
            Some(error) => self.fail(id, &format!("refused with {error:?}")),
        }
    }
}
