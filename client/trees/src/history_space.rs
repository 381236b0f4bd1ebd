//! Measures the space that history uses, which is the space that purging it would free (ADR 0096). `du`, `df`,
//! quotas, findings and the dashboard all take their figures from here.
//!
//! The stored totals add up logical sizes, although versions and copies share data. They only guide this
//! measurement to the directories that have history, largest first.

mod count;

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use eggs_client::upkeep::Upkeep;
use eggs_client::{Census, Usage};
use eggs_proto::{InodeId, Time};
use futures_util::future::BoxFuture;

use self::count::HistoryCount;
use crate::{About, Result, Trees};

/// A measurement that need not be exact is abandoned after this time, because a shard is then slow.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The ages for which the space of older history is known, oldest first.
pub(crate) const AGES: [Duration; 7] = [
    Duration::from_hours(90 * 24),
    Duration::from_hours(21 * 24),
    Duration::from_hours(7 * 24),
    Duration::from_hours(3 * 24),
    Duration::from_hours(24),
    Duration::from_hours(6),
    Duration::from_hours(1),
];

/// The space that history uses in a directory, and in each directory below it.
#[derive(Debug, Clone, Default)]
pub struct HistorySpace {
    /// The directories that have history. The top comes first, and each directory comes after its parent.
    pub(crate) directories: Vec<DirectoryHistory>,
    positions: HashMap<InodeId, usize>,
}

#[derive(Debug, Clone)]
pub(crate) struct DirectoryHistory {
    /// The position of the parent. The top is its own parent.
    pub parent: usize,
    pub name: Bytes,
    pub is_deleted: bool,
    pub sums: HistorySums,
}

/// The space that a purge of one directory would free if nothing were protected.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct HistorySums {
    pub bytes: u64,
    /// The part that snapshots or object locks protect.
    pub protected_bytes: u64,
    /// For each of [`AGES`], the unprotected part that a purge of older entries would free.
    pub older_bytes: [u64; AGES.len()],
    /// Some of the deleted files have an object lock.
    pub has_locks: bool,
    pub is_estimated: bool,
}

/// The conditions under which a purge frees the space of a file.
#[derive(Debug, Clone, Copy)]
struct PurgeCondition {
    /// The position of the deepest directory whose purge frees the space.
    directory: usize,
    died_at: Time,
    is_protected: bool,
}

impl HistorySums {
    /// Returns the sums for `bytes` of one file.
    fn of(bytes: u64, condition: PurgeCondition, now: Time) -> HistorySums {
        let age = now.since(condition.died_at);
        let protected_bytes = if condition.is_protected { bytes } else { 0 };
        let older_bytes = AGES.map(|limit| if age > limit { bytes - protected_bytes } else { 0 });
        HistorySums { bytes, protected_bytes, older_bytes, ..HistorySums::default() }
    }

    pub fn purgeable_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.protected_bytes)
    }

    fn add(&mut self, other: &HistorySums) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.protected_bytes = self.protected_bytes.saturating_add(other.protected_bytes);
        for (sum, more) in self.older_bytes.iter_mut().zip(other.older_bytes) {
            *sum = sum.saturating_add(more);
        }
        self.has_locks |= other.has_locks;
        self.is_estimated |= other.is_estimated;
    }
}

impl HistorySpace {
    /// Replaces the estimates in the usage of `directory` with the measured space. The usage of a directory that
    /// was not measured is returned unchanged.
    pub fn applied_to(&self, directory: InodeId, mut usage: Usage) -> Usage {
        if let Some(&position) = self.positions.get(&directory) {
            let sums = self.directories[position].sums;
            usage.past_bytes = sums.bytes;
            usage.snapshot_bytes = sums.protected_bytes;
            usage.is_history_estimated = sums.is_estimated;
        }
        usage
    }

    /// Adds a directory, and returns its position. Returns `None` for a directory that is already known because
    /// it was moved meanwhile.
    fn insert(&mut self, inode: InodeId, parent: usize, name: Bytes, is_deleted: bool) -> Option<usize> {
        if self.positions.contains_key(&inode) {
            return None;
        }
        self.positions.insert(inode, self.directories.len());
        self.directories.push(DirectoryHistory { parent, name, is_deleted, sums: HistorySums::default() });
        Some(self.directories.len() - 1)
    }

    fn count(&mut self, bytes: u64, condition: PurgeCondition, now: Time) {
        self.directories[condition.directory].sums.add(&HistorySums::of(bytes, condition, now));
    }

    /// Returns the conditions under which a purge removes both files.
    fn join(&self, one: PurgeCondition, other: PurgeCondition) -> PurgeCondition {
        PurgeCondition {
            directory: self.common_ancestor(one.directory, other.directory),
            died_at: one.died_at.max(other.died_at),
            is_protected: one.is_protected || other.is_protected,
        }
    }

    fn common_ancestor(&self, mut one: usize, mut other: usize) -> usize {
        // A directory comes after its ancestors, so the later of the two cannot be the common one.
        while one != other {
            let later = if one > other { &mut one } else { &mut other };
            *later = self.directories[*later].parent;
        }
        one
    }

    /// Adds the sums of each directory to those of its ancestors.
    fn add_up(&mut self) {
        for position in (1..self.directories.len()).rev() {
            let DirectoryHistory { parent, sums, .. } = self.directories[position];
            self.directories[parent].sums.add(&sums);
        }
    }
}

/// How much of a large history [`Trees::history_space`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Thoroughness {
    /// Reads about 20,000 deleted entries at most, and estimates the rest.
    Quick,
    /// Reads every deleted entry.
    Exact,
}

impl Trees {
    /// Measures the space that history uses in and below `directory`, whose totals in `census` are `usage`.
    /// Nothing is measured while a shard is slow, unless the result must be exact, or before all
    /// shards can report which data their files share.
    pub fn history_space<'a>(
        &'a self,
        census: &'a Census,
        directory: InodeId,
        usage: Usage,
        thoroughness: Thoroughness,
    ) -> BoxFuture<'a, Result<HistorySpace>> {
        Box::pin(async move {
            if usage.past_files == 0 || usage.is_stored {
                return Ok(HistorySpace::default());
            }
            if !Upkeep::new(&self.client).reports_sharing() {
                return Ok(HistorySpace::default());
            }
            let counting = HistoryCount::new(&self.client, census, thoroughness).run(directory, usage);
            let counted = match thoroughness {
                Thoroughness::Exact => counting.await,
                Thoroughness::Quick => match tokio::time::timeout(TIME_MAX, counting).await {
                    Ok(Err(error)) if error.is_unreachable() => Ok(HistorySpace::default()),
                    counted => counted.unwrap_or_else(|_| Ok(HistorySpace::default())),
                },
            };
            counted.about(format!("inode {directory}"))
        })
    }

    /// Returns `usage`, the totals of `directory` in `census`, with the measured space of its history.
    pub(crate) async fn measured(&self, census: &Census, directory: InodeId, usage: Usage) -> Result<Usage> {
        let space = self.history_space(census, directory, usage, Thoroughness::Quick).await?;
        Ok(space.applied_to(directory, usage))
    }
}
