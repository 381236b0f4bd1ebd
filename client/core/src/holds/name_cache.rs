//! What a holder knows of its directories, with all that it has queued.
//!
//! Only the holder changes a held directory, and each of its changes leaves an entry here. So a page or a
//! look-up may be of any time since the grant: it only adds names that have no entry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, names, pb};

use super::{Place, Sequence, SharedState};

/// A page is asked for with the first name that is not known, and then with each of this many. It costs about
/// as much as they do.
const MISSES_FOR_A_PAGE: u32 = 16;
/// Of a larger directory, the other names are looked up one by one.
const LISTED_MAX: usize = 1 << 16;
/// Where a hold does not cover files, their attributes are only kept for the calls that follow a change.
pub(super) const FILES_KNOWN_FOR: Duration = Duration::from_secs(1);
/// Where it does, they are kept up to this number, which is some 15 MiB. Then the older ones are dropped.
const FILES_MAX: usize = 1 << 15;
/// Inline files whose contents are kept, so that `echo >>` and a compiler's next step need no request.
const RECENT_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Name {
    Present {
        target: InodeId,
        created_at: u64,
        /// `None`: not known, since only listings say it.
        is_placeholder: Option<bool>,
    },
    Absent,
    Unknown,
}

impl Name {
    fn of(entry: &pb::Entry) -> Name {
        // Only the shard knows whether an object lock forbids a change, and answers from memory have no state of a version.
        match entry.locked_by {
            0 if entry.version.is_none() => Name::Present {
                target: InodeId(entry.target),
                created_at: entry.created_at,
                is_placeholder: Some(entry.placeholder),
            },
            _ => Name::Unknown,
        }
    }

    /// What it leads to, unless that is a hard link.
    pub fn plain(self) -> Option<InodeId> {
        match self {
            Name::Present { target, .. } if !target.is_link() => Some(target),
            _ => None,
        }
    }
}

/// Up to where a name without an entry is absent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Listed {
    /// The hold is not granted yet.
    Nothing,
    Until(Bytes),
    All,
}

#[derive(Debug)]
pub(super) struct Directory {
    /// Each with its last change.
    pub names: BTreeMap<Bytes, (Name, Sequence)>,
    pub listed: Listed,
    /// When it was asked for, and then when it was granted.
    pub since: Sequence,
    pub policies: pb::Policies,
    /// They do not change while it is held.
    pub areas: Vec<u64>,
    misses: u32,
}

impl Directory {
    pub fn new(listed: Listed, since: Sequence) -> Directory {
        let policies = pb::Policies::default();
        Directory { names: BTreeMap::new(), listed, since, policies, areas: Vec::new(), misses: 0 }
    }

    pub fn name(&self, name: &Bytes) -> (Name, Sequence) {
        let is_listed = match &self.listed {
            Listed::Nothing => false,
            Listed::Until(last) => name <= last,
            Listed::All => true,
        };
        let unchanged = (if is_listed { Name::Absent } else { Name::Unknown }, Sequence::default());
        self.names.get(name).copied().unwrap_or(unchanged)
    }

    pub fn is_empty(&self) -> bool {
        self.listed == Listed::All && self.names.values().all(|(name, _)| *name == Name::Absent)
    }

    pub fn add_page(&mut self, entries: &[pb::Entry], more: bool) {
        for entry in entries {
            self.names.entry(entry.name.clone()).or_insert((Name::of(entry), Sequence::default()));
        }
        match entries.last() {
            _ if !more => self.listed = Listed::All,
            Some(last) => self.listed = Listed::Until(last.name.clone()),
            None => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Inode {
    pub attributes: Option<pb::Attributes>,
    /// The queued change that has made it, and its last change.
    pub made: Sequence,
    pub changed: Sequence,
    pub changed_at: Duration,
    /// This client has made it, so no other version continues it.
    pub is_own: bool,
}

#[derive(Debug, Default)]
pub(super) struct Known {
    pub directories: BTreeMap<InodeId, Directory>,
    pub inodes: BTreeMap<InodeId, Inode>,
    pub wanted_pages: BTreeSet<InodeId>,
    /// The contents of the last inline files.
    pub recent: VecDeque<(InodeId, Bytes)>,
    /// The last change of a file that has no entry in `inodes`. What was asked before it may be out of date.
    unrecorded: Sequence,
}

impl Known {
    /// What a valid name leads to.
    pub fn name(&mut self, inode: u64, name: &Bytes) -> Name {
        let Some(directory) = self.directories.get_mut(&InodeId(inode)) else { return Name::Unknown };
        let found = if names::validate(name).is_ok() { directory.name(name).0 } else { Name::Unknown };
        if found == Name::Unknown && matches!(directory.listed, Listed::Until(_)) {
            let is_due = directory.misses.is_multiple_of(MISSES_FOR_A_PAGE);
            self.wanted_pages
                .extend((is_due && directory.names.len() < LISTED_MAX).then_some(InodeId(inode)));
            directory.misses = directory.misses.wrapping_add(1);
        }
        found
    }

    pub fn attributes(&self, inode: InodeId) -> Option<&pb::Attributes> {
        self.inodes.get(&inode)?.attributes.as_ref()
    }

    pub fn changed(&self, inode: InodeId) -> Sequence {
        self.inodes.get(&inode).map_or_else(Sequence::default, |inode| inode.changed)
    }

    /// Those of a held directory.
    pub fn areas(&self, directory: u64) -> Vec<u64> {
        self.directories.get(&InodeId(directory)).map(|held| held.areas.clone()).unwrap_or_default()
    }

    pub fn keep_contents(&mut self, file: InodeId, contents: &Bytes) {
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front((file, contents.clone()));
    }

    /// Takes in the reply to a read of the present that was `asked` then, and replaces attributes that are
    /// known better.
    pub fn learn(&mut self, op: &Op, asked: Sequence, reply: &mut Reply, shared: &SharedState) {
        match (op, reply) {
            (Op::Stat(pb::Stat { at: 0, .. }), Reply::Stat(reply)) => {
                self.merge(&mut reply.attributes, asked, shared);
            }
            (Op::List(pb::List { directory, at: 0, dead: false, .. }), Reply::List(reply)) => {
                for entry in &mut reply.entries {
                    let place = (InodeId(*directory), entry.name.clone());
                    self.learn_entry(place, Name::of(entry), entry.attributes.as_ref(), asked, shared);
                    self.merge(&mut entry.attributes, asked, shared);
                }
            }
            (Op::Walk(walk), Reply::Walk(reply)) if walk.at == 0 => {
                self.merge(&mut reply.attributes, asked, shared);
                // What the outcome of a transaction has decided is not in the directory yet.
                let is_plain =
                    walk.moved.is_empty() && walk.not_moved.is_empty() && walk.exchanged.is_empty();
                if is_plain && let [name] = &walk.components[..] {
                    self.learn_name((InodeId(walk.start), name.clone()), reply, asked, shared);
                }
            }
            _ => {}
        }
    }

    fn learn_name(&mut self, place: Place, reply: &pb::WalkReply, asked: Sequence, shared: &SharedState) {
        let found = match &reply.stopped {
            Some(error) if error.code == ShardError::NotFound.code() => Name::Absent,
            None if reply.consumed == 1 && reply.version.is_none() => Name::Present {
                target: InodeId(reply.inode),
                created_at: reply.created_at,
                is_placeholder: None,
            },
            _ => return,
        };
        self.learn_entry(place, found, reply.attributes.as_ref(), asked, shared);
    }

    /// Takes in what a name of a held directory led to, if nothing has changed it since it was asked for.
    fn learn_entry(
        &mut self,
        place: Place,
        found: Name,
        attributes: Option<&pb::Attributes>,
        asked: Sequence,
        shared: &SharedState,
    ) {
        let Some(directory) = self.directories.get_mut(&place.0) else { return };
        let (known, changed) = directory.name(&place.1);
        let is_current = directory.listed != Listed::Nothing && directory.since.max(changed) < asked;
        let has_room = directory.names.len() < LISTED_MAX || directory.names.contains_key(&place.1);
        if !is_current || !has_room || shared.passing.contains_key(&place) {
            return;
        }
        let is_same = known.plain().is_some() && known.plain() == found.plain();
        let knows_less = is_same && matches!(known, Name::Present { is_placeholder: None, .. });
        if known == Name::Unknown || knows_less {
            // A read that was asked for earlier may still be answered, so the name keeps its last change.
            directory.names.insert(place.1, (found, changed));
        } else if !is_same {
            return;
        }
        let is_covered = |it: &&pb::Attributes| shared.covers_files && it.home == place.0.0;
        if let Some(attributes) =
            attributes.filter(is_covered).filter(|it| found.plain() == Some(InodeId(it.inode)))
        {
            self.learn_file(attributes, asked, shared);
        }
    }

    /// Takes in the attributes of a file in a held directory, if nothing has changed them since they were asked for.
    pub fn learn_file(&mut self, found: &pb::Attributes, asked: Sequence, shared: &SharedState) {
        let inode = InodeId(found.inode);
        let is_current =
            self.unrecorded.max(self.changed(inode)) < asked && shared.passing_in(inode).next().is_none();
        if is_current && !inode.is_directory() && found.linked.is_none() && self.inodes.len() < FILES_MAX {
            self.inodes.entry(inode).or_default().attributes.get_or_insert_with(|| found.clone());
        }
    }

    /// Known attributes win. Those of a held directory are learned, if nothing has changed it since it was
    /// asked for.
    pub fn merge(&mut self, found: &mut Option<pb::Attributes>, asked: Sequence, shared: &SharedState) {
        let Some(found) = found else { return };
        let inode = InodeId(found.inode);
        let Some(directory) = self.directories.get(&inode).filter(|it| it.listed != Listed::Nothing) else {
            if let Some(attributes) = self.attributes(inode) {
                // The janitor and readers change these without a recall.
                let pb::Attributes { held_until, in_use_until, written_until, own_size, .. } = *found;
                *found = pb::Attributes {
                    held_until,
                    in_use_until,
                    written_until,
                    own_size,
                    ..attributes.clone()
                };
            }
            return;
        };
        let known = self.inodes.entry(inode).or_default();
        match &known.attributes {
            Some(attributes) => found.clone_from(attributes),
            None if directory.since.max(known.changed) <= asked
                && shared.passing_in(inode).next().is_none() =>
            {
                known.attributes = Some(found.clone());
            }
            None => {}
        }
    }

    /// A write that is not queued may change this name.
    pub fn forget(&mut self, (inode, name): &Place, sequence: Sequence) {
        let directory = self.directories.get_mut(inode).filter(|_| !name.is_empty());
        let before =
            directory.and_then(|directory| directory.names.insert(name.clone(), (Name::Unknown, sequence)));
        if let Some((Name::Present { target, .. }, _)) = before {
            self.forget_attributes(target, sequence);
        }
        self.forget_attributes(*inode, sequence);
    }

    fn forget_attributes(&mut self, inode: InodeId, sequence: Sequence) {
        if self.directories.contains_key(&inode) || self.inodes.contains_key(&inode) {
            let known = self.inodes.entry(inode).or_default();
            known.attributes = None;
            known.changed = sequence;
        } else if !inode.is_directory() {
            self.unrecorded = sequence;
        }
    }

    /// Others may change the directory and its files from now on.
    pub fn release(&mut self, inode: InodeId) {
        let names =
            self.directories.remove(&inode).into_iter().flat_map(|directory| directory.names.into_values());
        for (name, _) in names {
            if let Name::Present { target, .. } = name
                && !target.is_directory()
            {
                let known = self.inodes.remove(&target);
                self.unrecorded = self.unrecorded.max(known.unwrap_or_default().changed);
            }
        }
        self.inodes.remove(&inode);
    }

    /// Drops files whose changes have all left the queue, unless a hold covers them and there is room. `front`: the
    /// first sequence of the queue.
    pub fn prune(&mut self, front: Option<Sequence>, covers_files: bool, now: Duration) {
        let keeps_files = covers_files && self.inodes.len() <= FILES_MAX;
        self.inodes.retain(|inode, known| {
            let is_queued = front.is_some_and(|front| known.changed >= front);
            let stays = is_queued
                || now < known.changed_at + FILES_KNOWN_FOR
                || (keeps_files && known.attributes.is_some())
                || self.directories.contains_key(inode);
            if !stays {
                self.unrecorded = self.unrecorded.max(known.changed);
            }
            stays
        });
    }

    pub fn count(&self) -> usize {
        self.directories.values().map(|directory| 1 + directory.names.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queued move of it would be answered at once, and refused by the shard later.
    #[test]
    fn a_holder_does_not_know_a_name_with_an_object_lock() {
        let plain = pb::Entry { name: "plain".into(), target: 7, ..Default::default() };
        let version = Some(pb::VersionState { has_legal_hold: true, ..Default::default() });
        let entries = [pb::Entry { name: "locked".into(), version, ..plain.clone() }, plain];
        let mut directory = Directory::new(Listed::Nothing, Sequence::default());
        directory.add_page(&entries, false);
        assert_eq!(entries.map(|entry| directory.name(&entry.name).0 == Name::Unknown), [true, false]);
    }
}
