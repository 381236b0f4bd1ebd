//! Updates the cache of delegated directories from the result of a write that bypassed the queue.
//!
//! While such a write is in flight, the names that it affects and the timestamps of their directories are
//! unknown. No other client can change them, so the write's result determines their values, unless this
//! client has changed them again in the meantime.

use std::time::Duration;

use eggs_proto::names::other_of_key;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, pb};

use super::holder::ShardHolder;
use super::name_cache::{CachedName, ListingProgress, NameCache};
use super::{Bypass, HoldSequence, Holds, Place, SharedState};

/// The effect that a write has on directory entries, if it succeeds.
#[derive(Debug)]
enum BypassEffect {
    Publishes(Place),
    Removes(Place),
    RemovesDirectory(Place, InodeId),
    MakesDirectory(Place),
    Moves(Place, Place),
    /// Creates a hard link. The first link also turns the old name into a link, whose id is not in the
    /// result.
    Links(InodeId, Place),
}

/// The state saved before a write that is needed to interpret its result.
#[derive(Debug)]
pub(super) struct Expectation {
    effect: BypassEffect,
    /// The delegated directories that contain the entries that the write changes, with their attributes if
    /// those were cached.
    directories: Vec<(InodeId, Option<pb::Attributes>)>,
    /// The attributes of the file version that the write publishes, if they can be derived from the write
    /// itself.
    version: Option<pb::Attributes>,
}

/// The changes that a completed write has made.
#[derive(Debug, Default)]
struct BypassOutcome {
    names: Vec<(Place, CachedName)>,
    /// Directories whose timestamps the write has updated. `untouched` lists the directories whose timestamps
    /// did not change.
    touched: Vec<InodeId>,
    untouched: Vec<InodeId>,
    new_file: Option<InodeId>,
    removed_directory: Option<InodeId>,
}

impl BypassEffect {
    fn of(op: &Op, known: &mut NameCache) -> Option<BypassEffect> {
        let place = |directory: &u64, name: &bytes::Bytes| (InodeId(*directory), name.clone());
        Some(match op {
            Op::PutSmall(pb::PutSmall { directory, name, expected, .. })
            | Op::LinkEden(pb::LinkEden { directory, name, expected, parks: false, .. }) => {
                // If the file has gained hard links, its new version is stored in its hidden directory
                // (anchor), and this directory entry does not change.
                let is_plain =
                    *expected == 0 || known.name(*directory, name).plain() == Some(InodeId(*expected));
                is_plain.then(|| BypassEffect::Publishes(place(directory, name)))?
            }
            Op::Unlink(op) => BypassEffect::Removes(place(&op.directory, &op.name)),
            Op::LocalRmdir(op) => {
                BypassEffect::RemovesDirectory(place(&op.parent, &op.name), InodeId(op.target))
            }
            Op::LocalMkdir(op) => BypassEffect::MakesDirectory(place(&op.parent, op.names.first()?)),
            // An S3 key can be stored under two alternative names. A rename between them also moves the
            // entry's object lock, so do not derive the outcome here.
            Op::Rename(op) if other_of_key(&op.old_name).is_some_and(|other| op.new_name == other) => {
                return None;
            }
            Op::Rename(op) if op.old_name != op.new_name => {
                BypassEffect::Moves(place(&op.directory, &op.old_name), place(&op.directory, &op.new_name))
            }
            Op::LocalMove(op) => BypassEffect::Moves(
                place(&op.old_directory, &op.old_name),
                place(&op.new_directory, &op.new_name),
            ),
            Op::HardLink(op) => {
                BypassEffect::Links(InodeId(op.directory), place(&op.new_directory, &op.new_name))
            }
            _ => return None,
        })
    }

    fn directories(&self) -> [InodeId; 2] {
        match self {
            BypassEffect::Publishes((directory, _))
            | BypassEffect::Removes((directory, _))
            | BypassEffect::RemovesDirectory((directory, _), _)
            | BypassEffect::MakesDirectory((directory, _)) => [*directory, InodeId::NULL],
            BypassEffect::Moves((from, _), (to, _)) | BypassEffect::Links(from, (to, _)) => [*from, *to],
        }
    }

    /// Derives the outcome from the write's result. Returns `None` if the write was refused.
    fn outcome(self, result: &pb::WriteResult) -> Option<BypassOutcome> {
        let created_at = result.time;
        let present = |target, is_placeholder| CachedName::Present {
            target: InodeId(target),
            created_at,
            is_placeholder,
        };
        let mut outcome = BypassOutcome { touched: self.directories().to_vec(), ..BypassOutcome::default() };
        outcome.names = match (self, result.result.as_ref()?) {
            (BypassEffect::Publishes(place), Written::Link(reply)) => {
                let new = InodeId(reply.inode);
                let old = InodeId(reply.replaced);
                if !old.is_null() {
                    outcome.touched.clear();
                    // Saving a new version of a file does not change the times of its directory.
                    let is_version = new.is_file() && old.is_file() && !old.is_link();
                    if is_version {
                        outcome.untouched.push(place.0);
                    }
                }
                outcome.new_file = Some(new);
                vec![(place, present(reply.inode, None))]
            }
            (BypassEffect::Removes(place), Written::Done(_) | Written::Link(_)) => {
                vec![(place, CachedName::Absent)]
            }
            (BypassEffect::RemovesDirectory(place, target), Written::Done(_)) => {
                outcome.removed_directory = Some(target);
                vec![(place, CachedName::Absent)]
            }
            (BypassEffect::MakesDirectory(place), Written::LocalMkdir(reply)) => {
                vec![(place, present(reply.inode, Some(false)))]
            }
            (BypassEffect::Moves(from, to), Written::Link(reply)) => {
                vec![(from, CachedName::Absent), (to, present(reply.inode, Some(false)))]
            }
            (BypassEffect::Links(from, to), Written::HardLink(reply)) => {
                outcome.touched = vec![to.0];
                outcome.untouched = vec![from];
                vec![(to, present(reply.link, Some(false)))]
            }
            _ => return None,
        };
        Some(outcome)
    }
}

impl ShardHolder {
    /// Saves the state needed to interpret a write's result. Call this before the write's names are dropped
    /// from the cache.
    pub(super) fn expect(&mut self, op: &Op, now: Duration) -> Option<Box<Expectation>> {
        if !self.is_trusted(now) {
            return None;
        }
        let effect = BypassEffect::of(op, &mut self.known)?;
        let known = &self.known;
        let is_held = |inode: &InodeId| {
            known.directories.get(inode).is_some_and(|it| it.listed != ListingProgress::Nothing)
        };
        let held = effect.directories().into_iter().filter(is_held);
        let directories: Vec<_> = held.map(|inode| (inode, known.attributes(inode).cloned())).collect();
        if directories.is_empty() {
            return None;
        }
        self.used_at = now;
        let version = match op {
            Op::PutSmall(op) => self.predict(Default::default(), now, false, |it| it.version_with_pieces(op)),
            _ => None,
        };
        Some(Box::new(Expectation { effect, directories, version }))
    }

    /// Removes from a write's outcome all names and directories that were changed again, or whose write
    /// delegation was released, since the write was requested at sequence `asked`.
    fn keep_current(&self, outcome: &mut BypassOutcome, asked: HoldSequence, shared: &SharedState) {
        outcome.names.retain(|(place, _)| {
            let last = self.known.directories.get(&place.0).and_then(|it| it.names.get(&place.1));
            last == Some(&(CachedName::Unknown, asked)) && shared.passing.get(place) == Some(&1)
        });
        outcome.touched.retain(|&directory| self.known.changed(directory) == asked);
        outcome.untouched.retain(|&directory| self.known.changed(directory) == asked);
    }

    fn learn_outcome(
        &mut self,
        outcome: BypassOutcome,
        directories: Vec<(InodeId, Option<pb::Attributes>)>,
        (time, sequence): (u64, HoldSequence),
        now: Duration,
    ) {
        for ((inode, name), found) in outcome.names {
            let was_held = directories.iter().any(|(held, _)| *held == inode);
            if let Some(directory) = self.known.directories.get_mut(&inode).filter(|_| was_held) {
                directory.names.insert(name, (found, sequence));
            }
        }
        for (inode, mut attributes) in directories {
            if outcome.touched.contains(&inode) {
                attributes = attributes.map(|old| pb::Attributes { mtime: time, changed_at: time, ..old });
            } else if !outcome.untouched.contains(&inode) {
                continue;
            }
            self.known.inodes.entry(inode).and_modify(|known| known.attributes = attributes);
        }
        if let Some(file) = outcome.new_file {
            let known = self.known.inodes.entry(file).or_default();
            known.is_own = true;
            known.changed_at = now;
        }
        if let Some(directory) = outcome.removed_directory.filter(|&it| self.has(it)) {
            self.drop_directory(directory);
        }
    }
}

impl Holds {
    /// Like [`Holds::have_passed`], for a write that returned these results.
    pub fn have_written(&mut self, mut bypass: Bypass, results: &[pb::WriteResult], now: Duration) {
        let shard = bypass.shard;
        let holder = self.holders.get(&shard).filter(|holder| holder.is_trusted(now));
        let (Some(holder), Some(expectation), [result]) = (holder, bypass.expectation.take(), results) else {
            return self.have_passed(bypass, true);
        };
        let Expectation { effect, directories, version } = *expectation;
        let mut outcome = effect.outcome(result).unwrap_or_default();
        let asked = bypass.asked;
        holder.keep_current(&mut outcome, asked, &self.shared);
        let named = outcome.new_file.filter(|_| self.shared.covers_files && !outcome.names.is_empty());
        self.have_passed(bypass, true);
        if let Some(holder) = self.holders.get_mut(&shard) {
            holder.learn_outcome(outcome, directories, (result.time, self.shared.last), now);
            if let Some((file, version)) = named.zip(version) {
                let time = result.time;
                let attributes =
                    pb::Attributes { inode: file.0, created_at: time, changed_at: time, ..version };
                holder.known.learn_file(&attributes, asked, &self.shared);
            }
        }
    }
}
