//! What a holder knows of its directories, with all that it has queued.
//!
//! Only the holder changes a held directory, and each of its changes leaves an entry here. So a page or a
//! look-up may be of any time since the grant: it only adds names that have no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, names, pb, policy};

use super::{Place, Sequence, SharedState};

/// A page is asked for with the first name that is not known, and then with each of this many. It costs about
/// as much as they do.
const MISSES_FOR_A_PAGE: u32 = 16;
/// Of a larger directory, the other names are looked up one by one.
const LISTED_MAX: usize = 1 << 16;
/// A hold does not cover files, so their attributes are only kept for the calls that follow a change.
pub(super) const FILES_KNOWN_FOR: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Name {
    Present { target: InodeId, created_at: u64 },
    Absent,
    Unknown,
}

impl Name {
    fn of(entry: &pb::Entry) -> Name {
        match entry.locked_by {
            0 => Name::Present { target: InodeId(entry.target), created_at: entry.created_at },
            _ => Name::Unknown,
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

    fn name(&self, name: &Bytes) -> (Name, Sequence) {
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
}

#[derive(Debug, Default)]
pub(super) struct Known {
    pub directories: BTreeMap<InodeId, Directory>,
    pub inodes: BTreeMap<InodeId, Inode>,
    pub wanted_pages: BTreeSet<InodeId>,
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

    /// Answers a read, if all is known that it asks for.
    pub fn answer(&mut self, op: &Op) -> Option<Reply> {
        match op {
            Op::Stat(pb::Stat { inode, at: 0 }) => Some(Reply::Stat(pb::StatReply {
                attributes: Some(self.attributes(InodeId(*inode))?.clone()),
            })),
            Op::Walk(walk) if walk.at == 0 => self.walk(walk).map(Reply::Walk),
            _ => None,
        }
    }

    /// Resolves the first component.
    fn walk(&mut self, walk: &pb::Walk) -> Option<pb::WalkReply> {
        let (name, rest) = walk.components.split_first()?;
        let found = self.name(walk.start, name);
        let policies = self.directories.get(&InodeId(walk.start))?.policies.clone();
        let mut reply = pb::WalkReply { inode: walk.start, policies: Some(policies), ..Default::default() };
        let (target, created_at) = match found {
            Name::Present { target, created_at } if !target.is_link() => (target, created_at),
            Name::Absent => {
                reply.stopped = Some(ShardError::NotFound.with(format_args!("'{}'", name.escape_ascii())));
                return Some(reply);
            }
            _ => return None,
        };
        reply.consumed = 1;
        reply.inode = target.0;
        reply.directory = walk.start;
        reply.created_at = created_at;
        if rest.is_empty() {
            let attributes = self.attributes(target).filter(|_| !walk.want_spans)?;
            if let Some((own, above)) = attributes.policies.clone().zip(reply.policies.as_ref()) {
                reply.policies = Some(policy::inherit(own, above));
            }
            reply.attributes = Some(attributes.clone()).filter(|_| walk.want_attributes);
        }
        Some(reply)
    }

    /// The last queued change that a read could see. `None`: any.
    pub fn seen_by(&self, op: &Op) -> Option<Sequence> {
        match op {
            Op::Stat(pb::Stat { inode, at: 0 }) | Op::List(pb::List { directory: inode, at: 0, .. }) => {
                Some(self.changed(InodeId(*inode)))
            }
            Op::Walk(walk) if walk.at == 0 => {
                let directory = self.directories.get(&InodeId(walk.start));
                Some(match directory.zip(walk.components.first()).map(|(it, name)| it.name(name)) {
                    Some((Name::Present { target, .. }, changed)) => changed.max(self.changed(target)),
                    Some((_, changed)) => changed,
                    None => self.changed(InodeId(walk.start)),
                })
            }
            Op::AwaitChange(_) | Op::TestLock(_) => Some(Sequence::default()),
            _ => None,
        }
    }

    /// Takes in the reply to a read of the present that was `asked` then, and replaces attributes that are
    /// known better.
    pub fn learn(&mut self, op: &Op, asked: Sequence, reply: &mut Reply, shared: &SharedState) {
        match (op, reply) {
            (Op::Stat(pb::Stat { at: 0, .. }), Reply::Stat(reply)) => {
                self.merge(&mut reply.attributes, asked, shared);
            }
            (Op::List(pb::List { at: 0, dead: false, .. }), Reply::List(reply)) => {
                reply.entries.iter_mut().for_each(|entry| self.merge(&mut entry.attributes, asked, shared));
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
            None if reply.consumed == 1 => {
                Name::Present { target: InodeId(reply.inode), created_at: reply.created_at }
            }
            _ => return,
        };
        let Some(directory) = self.directories.get_mut(&place.0) else { return };
        let (known, changed) = directory.name(&place.1);
        let is_current = directory.listed != Listed::Nothing && directory.since.max(changed) < asked;
        if known == Name::Unknown && is_current && !shared.passing.contains_key(&place) {
            directory.names.insert(place.1, (found, Sequence::default()));
        }
    }

    /// Known attributes win. Those of a held directory are learned, if nothing has changed it since it was
    /// asked for.
    pub fn merge(&mut self, found: &mut Option<pb::Attributes>, asked: Sequence, shared: &SharedState) {
        let Some(found) = found else { return };
        let inode = InodeId(found.inode);
        let Some(directory) = self.directories.get(&inode).filter(|it| it.listed != Listed::Nothing) else {
            if let Some(attributes) = self.attributes(inode) {
                found.clone_from(attributes);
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
                self.inodes.remove(&target);
            }
        }
        self.inodes.remove(&inode);
    }

    /// Drops what is known of files whose changes have all left the queue. `front`: its first sequence.
    pub fn prune(&mut self, front: Option<Sequence>, now: Duration) {
        self.inodes.retain(|inode, known| {
            let is_queued = front.is_some_and(|front| known.changed >= front);
            is_queued || now < known.changed_at + FILES_KNOWN_FOR || self.directories.contains_key(inode)
        });
    }

    pub fn count(&self) -> usize {
        self.directories.values().map(|directory| 1 + directory.names.len()).sum()
    }
}
