//! Finds the paths from the root to the directories of snapshots (GC-9).
//!
//! A snapshot is read through the path that its directory had at the snapshot's instant. It therefore keeps
//! the names on that path, even though they are in directories outside the snapshot.
//!
//! A directory records until when it was in a former parent, but not since when. Every parent that it has had
//! since the instant therefore counts as part of the path. This keeps a few more directory names than
//! necessary, but no files.
//!
//! [`Ways::missing`] returns the directories that must be fetched, and the caller repeats this until none is
//! missing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use eggs_proto::InodeId;
use eggs_proto::pb::{DirectoryPlaces, Entry, FormerParent, Pin};

/// Maximum total number of directories (steps) on the paths to all snapshots (JA-5). Beyond this limit, the
/// rest of a path counts as unknown.
const STEPS_MAX: usize = 1 << 20;

/// A directory, and the instant of a snapshot.
type DirectoryAt = (InodeId, u64);

/// The directories on the paths through which snapshots are reached.
#[derive(Debug, Clone, Default)]
pub struct Ways {
    /// One snapshot for each directory that has any.
    tops: BTreeMap<InodeId, Arc<Pin>>,
    /// For each directory and instant on the path to a snapshot, one of the snapshots whose paths include it.
    /// `InodeId::NULL` stands for an unknown part of a path.
    steps: BTreeMap<DirectoryAt, Arc<Pin>>,
    /// The directories on snapshot paths whose parents are not known yet.
    waiting: Vec<(DirectoryAt, Arc<Pin>)>,
}

impl Ways {
    pub fn new(pins: &[Pin]) -> Ways {
        let mut ways = Ways::default();
        for pin in pins.iter().cloned().map(Arc::new) {
            ways.add(InodeId(pin.directory), &pin);
            ways.tops.entry(InodeId(pin.directory)).or_insert(pin);
        }
        ways
    }

    fn add(&mut self, directory: InodeId, pin: &Arc<Pin>) {
        let directory = if self.steps.len() < STEPS_MAX { directory } else { InodeId::NULL };
        let step = (directory, pin.instant);
        if directory == InodeId::ROOT || self.steps.contains_key(&step) {
            return;
        }
        self.steps.insert(step, Arc::clone(pin));
        if !directory.is_null() {
            self.waiting.push((step, Arc::clone(pin)));
        }
    }

    /// Returns the directories whose parents are needed next.
    pub fn missing(&self) -> Vec<InodeId> {
        let missing: BTreeSet<InodeId> = self.waiting.iter().map(|((directory, _), _)| *directory).collect();
        missing.into_iter().collect()
    }

    /// Handles the reply for all [`missing`](Ways::missing) directories. A path ends at a directory that was
    /// purged.
    pub fn learn(&mut self, answer: &[DirectoryPlaces]) {
        let places: BTreeMap<u64, &DirectoryPlaces> =
            answer.iter().map(|place| (place.directory, place)).collect();
        for ((directory, instant), pin) in std::mem::take(&mut self.waiting) {
            let Some(place) = places.get(&directory.0) else { continue };
            let former = place.was_in.iter().filter(|was| instant < was.until).map(|was| was.directory);
            for parent in former.chain(Some(place.owner).filter(|&owner| owner != 0)) {
                self.add(InodeId(parent), &pin);
            }
        }
    }

    /// Returns a snapshot that needs a deleted entry, because the entry is a name on the snapshot's path or
    /// owns the snapshot's directory. If part of a path is unknown, every name that a directory had at the
    /// snapshot's instant may be on that path.
    pub fn pin(&self, entry: &Entry) -> Option<&Pin> {
        let target = InodeId(entry.target);
        let seen = entry.created_at..entry.died_at;
        let top = self.tops.get(&target).filter(|_| entry.owned);
        let pin = top.or_else(|| self.through(target, &seen)).or_else(|| self.through(InodeId::NULL, &seen));
        pin.filter(|_| target.is_directory()).map(Arc::as_ref)
    }

    /// Returns whether the path to a snapshot can only be found while `directory` records the former parent
    /// `was`.
    pub fn needs(&self, directory: InodeId, was: &FormerParent) -> bool {
        self.through(directory, &(0..was.until)).is_some()
    }

    fn through(&self, directory: InodeId, instants: &Range<u64>) -> Option<&Arc<Pin>> {
        let (step, pin) = self.steps.range((directory, instants.start)..).next()?;
        (*step < (directory, instants.end)).then_some(pin)
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, ShardId};

    use super::*;

    fn inode(counter: u64) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(2), counter)
    }

    /// Returns the paths for a snapshot of directory 1 at instant 50. Directory 1 was in `was_in` and is now
    /// in directory 2.
    fn ways(was_in: &[FormerParent]) -> Ways {
        let mut ways = Ways::new(&[Pin { directory: inode(1).0, instant: 50, ..Pin::default() }]);
        let place = |directory: &InodeId| {
            let (owner, was_in) =
                if *directory == inode(1) { (inode(2), was_in) } else { (InodeId::ROOT, &[][..]) };
            let directory = directory.0;
            let owner = owner.0;
            let was_in = was_in.to_vec();
            DirectoryPlaces { directory, owner, was_in, ..DirectoryPlaces::default() }
        };
        while !ways.missing().is_empty() {
            ways.learn(&ways.missing().iter().map(place).collect::<Vec<_>>());
        }
        ways
    }

    fn name(target: InodeId, created_at: u64, died_at: u64) -> Entry {
        Entry { target: target.0, created_at, died_at, ..Entry::default() }
    }

    #[test]
    fn ancestor_path_of_a_snapshot_is_kept_as_it_was_when_the_snapshot_was_taken() {
        let [before, then] =
            [(3, 50), (4, 51)].map(|(n, until)| FormerParent { directory: inode(n).0, until });
        let ways = ways(&[before, then]);
        for (directory, created_at, died_at, is_kept) in [
            (1, 50, 51, true),
            (1, 10, 50, false),
            (1, 51, 90, false),
            (4, 10, 90, true),
            (3, 10, 90, false),
            (5, 10, 90, false),
        ] {
            let entry = name(inode(directory), created_at, died_at);
            assert_eq!(ways.pin(&entry).is_some(), is_kept, "{entry:?}");
        }
        assert!(ways.pin(&Entry { owned: true, ..name(inode(1), 60, 90) }).is_some(), "its last name");
        assert!(ways.needs(inode(1), &then) && !ways.needs(inode(1), &before));
        assert!(!ways.needs(inode(5), &then));
    }

    #[test]
    fn snapshot_with_unknown_ancestor_path_keeps_all_directory_names_of_its_time() {
        let ways = ways(&[FormerParent { directory: 0, until: 60 }]);
        assert!(ways.pin(&name(inode(5), 10, 90)).is_some());
        assert!(ways.pin(&name(inode(5), 51, 90)).is_none());
        assert!(ways.pin(&name(InodeId::new(InodeType::File, ShardId(2), 5), 10, 90)).is_none());
    }
}
