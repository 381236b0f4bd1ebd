//! A client's cache of the directories for which it has write delegations (holds), including the effects of
//! all queued changes.
//!
//! Only this client changes a delegated directory, and each of its changes leaves an entry in this cache. A
//! listing page or a lookup may therefore date from any time since the delegation was granted, because such a
//! reply only adds names that have no cache entry.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, names, pb};

use super::{HoldSequence, Place, SharedState};

/// Number of cache misses per listing page. A page is requested on the first miss and then once per this many
/// misses, because a page costs about as much as that many lookups.
const MISSES_FOR_A_PAGE: u32 = 16;
/// Maximum number of names to cache from listings and lookups of one directory. Further names are looked up
/// one by one.
const LISTED_MAX: usize = 1 << 16;
/// How long file attributes are cached if a directory's write delegation does not cover the attributes of its
/// files. The attributes are then kept only for the calls that immediately follow a change.
pub(super) const FILES_KNOWN_FOR: Duration = Duration::from_secs(1);
/// Maximum number of cached file attributes (about 15 MiB) if write delegations also cover the attributes of
/// files. Above this limit, older entries are dropped.
const FILES_MAX: usize = 1 << 15;
/// Number of inline files whose contents are cached, so that `echo >>` and a compiler's next step need no
/// request.
const RECENT_MAX: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CachedName {
    Present {
        target: InodeId,
        created_at: u64,
        /// Whether the file is an empty placeholder that reserves the name, or `None` if that is unknown.
        /// Only listings report this flag.
        is_placeholder: Option<bool>,
    },
    Absent,
    Unknown,
}

impl CachedName {
    fn of(entry: &pb::Entry) -> CachedName {
        // Treat entries with version state as unknown. Only the shard knows whether an object lock forbids a
        // change, and replies served from memory carry no version state.
        match entry.locked_by {
            0 if entry.version.is_none() => CachedName::Present {
                target: InodeId(entry.target),
                created_at: entry.created_at,
                is_placeholder: Some(entry.placeholder),
            },
            _ => CachedName::Unknown,
        }
    }

    /// Returns the inode that the name points to, or `None` if the name is absent, unknown or a hard link.
    pub fn plain(self) -> Option<InodeId> {
        match self {
            CachedName::Present { target, .. } if !target.is_link() => Some(target),
            _ => None,
        }
    }
}

/// How much of a directory has been listed. Within the listed range, a name without a cache entry does not
/// exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ListingProgress {
    /// No part of the directory has been listed, because the write delegation has not been granted yet.
    Nothing,
    Until(Bytes),
    All,
}

#[derive(Debug)]
pub(super) struct CachedDirectory {
    /// The cached names, each with the sequence of its last change.
    pub names: BTreeMap<Bytes, (CachedName, HoldSequence)>,
    pub listed: ListingProgress,
    /// The sequence number at which the directory's write delegation was granted or, until then, at which it
    /// was requested.
    pub since: HoldSequence,
    pub policies: pb::Policies,
    /// The access areas (trees with grants) that the directory belongs to. They do not change while the
    /// client has the directory's write delegation.
    pub areas: Vec<u64>,
    misses: u32,
}

impl CachedDirectory {
    pub fn new(listed: ListingProgress, since: HoldSequence) -> CachedDirectory {
        let policies = pb::Policies::default();
        CachedDirectory { names: BTreeMap::new(), listed, since, policies, areas: Vec::new(), misses: 0 }
    }

    pub fn name(&self, name: &Bytes) -> (CachedName, HoldSequence) {
        let is_listed = match &self.listed {
            ListingProgress::Nothing => false,
            ListingProgress::Until(last) => name <= last,
            ListingProgress::All => true,
        };
        let unchanged =
            (if is_listed { CachedName::Absent } else { CachedName::Unknown }, HoldSequence::default());
        self.names.get(name).copied().unwrap_or(unchanged)
    }

    pub fn is_empty(&self) -> bool {
        self.listed == ListingProgress::All
            && self.names.values().all(|(name, _)| *name == CachedName::Absent)
    }

    pub fn add_page(&mut self, entries: &[pb::Entry], more: bool) {
        for entry in entries {
            self.names.entry(entry.name.clone()).or_insert((CachedName::of(entry), HoldSequence::default()));
        }
        match entries.last() {
            _ if !more => self.listed = ListingProgress::All,
            Some(last) => self.listed = ListingProgress::Until(last.name.clone()),
            None => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct CachedInode {
    pub attributes: Option<pb::Attributes>,
    /// Sequence of the queued change that created the inode. `changed` is the sequence of its last change.
    pub made: HoldSequence,
    pub changed: HoldSequence,
    pub changed_at: Duration,
    /// Whether this client created the inode, in which case no other file version has been created by
    /// appending to it.
    pub is_own: bool,
    /// The directory in which a queued change has given the file its current name, if that is known.
    pub directory: Option<InodeId>,
}

#[derive(Debug, Default)]
pub(super) struct NameCache {
    pub directories: BTreeMap<InodeId, CachedDirectory>,
    pub inodes: BTreeMap<InodeId, CachedInode>,
    pub wanted_pages: BTreeSet<InodeId>,
    /// Contents of the most recently written inline files.
    pub recent: VecDeque<(InodeId, Bytes)>,
    /// Sequence number of the last change to any file that has no entry in `inodes`. File attributes in
    /// replies to earlier requests may be stale.
    unrecorded: HoldSequence,
}

impl NameCache {
    /// Looks up `name` in the cache of directory `inode`. An invalid name is always unknown.
    pub fn name(&mut self, inode: u64, name: &Bytes) -> CachedName {
        let Some(directory) = self.directories.get_mut(&InodeId(inode)) else { return CachedName::Unknown };
        let found = if names::validate(name).is_ok() { directory.name(name).0 } else { CachedName::Unknown };
        if found == CachedName::Unknown && matches!(directory.listed, ListingProgress::Until(_)) {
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

    pub fn changed(&self, inode: InodeId) -> HoldSequence {
        self.inodes.get(&inode).map_or_else(HoldSequence::default, |inode| inode.changed)
    }

    /// Returns the access areas (trees with grants) that a delegated directory belongs to.
    pub fn areas(&self, directory: u64) -> Vec<u64> {
        self.directories.get(&InodeId(directory)).map(|held| held.areas.clone()).unwrap_or_default()
    }

    pub fn keep_contents(&mut self, file: InodeId, contents: &Bytes) {
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.push_front((file, contents.clone()));
    }

    /// Caches the reply to a read of the current state that was sent at sequence `asked`. Attributes in the
    /// reply are replaced where the cached ones are more recent.
    pub fn learn(&mut self, op: &Op, asked: HoldSequence, reply: &mut Reply, shared: &SharedState) {
        match (op, reply) {
            (Op::Stat(pb::Stat { at: 0, .. }), Reply::Stat(reply)) => {
                self.merge(&mut reply.attributes, asked, shared);
            }
            (Op::List(pb::List { directory, at: 0, dead: false, .. }), Reply::List(reply)) => {
                for entry in &mut reply.entries {
                    let place = (InodeId(*directory), entry.name.clone());
                    self.learn_entry(place, CachedName::of(entry), entry.attributes.as_ref(), asked, shared);
                    self.merge(&mut entry.attributes, asked, shared);
                }
            }
            (Op::Walk(walk), Reply::Walk(reply)) if walk.at == 0 => {
                self.merge(&mut reply.attributes, asked, shared);
                // Do not cache a lookup that assumed the outcome of a transaction, because that outcome has
                // not been applied to the directory yet.
                let is_plain =
                    walk.moved.is_empty() && walk.not_moved.is_empty() && walk.exchanged.is_empty();
                if is_plain && let [name] = &walk.components[..] {
                    self.learn_name((InodeId(walk.start), name.clone()), reply, asked, shared);
                }
            }
            _ => {}
        }
    }

    fn learn_name(&mut self, place: Place, reply: &pb::WalkReply, asked: HoldSequence, shared: &SharedState) {
        let found = match &reply.stopped {
            Some(error) if error.code == ShardError::NotFound.code() => CachedName::Absent,
            None if reply.consumed == 1 && reply.version.is_none() => CachedName::Present {
                target: InodeId(reply.inode),
                created_at: reply.created_at,
                is_placeholder: None,
            },
            _ => return,
        };
        self.learn_entry(place, found, reply.attributes.as_ref(), asked, shared);
    }

    /// Caches the result of looking up a name in a delegated directory, unless the name has changed since the
    /// request was sent.
    fn learn_entry(
        &mut self,
        place: Place,
        found: CachedName,
        attributes: Option<&pb::Attributes>,
        asked: HoldSequence,
        shared: &SharedState,
    ) {
        let Some(directory) = self.directories.get_mut(&place.0) else { return };
        let (known, changed) = directory.name(&place.1);
        let is_current = directory.listed != ListingProgress::Nothing && directory.since.max(changed) < asked;
        let has_capacity = directory.names.len() < LISTED_MAX || directory.names.contains_key(&place.1);
        if !is_current || !has_capacity || shared.passing.contains_key(&place) {
            return;
        }
        let is_same = known.plain().is_some() && known.plain() == found.plain();
        let knows_less = is_same && matches!(known, CachedName::Present { is_placeholder: None, .. });
        if known == CachedName::Unknown || knows_less {
            // The reply to an earlier read may still arrive, so keep the sequence of the name's last change.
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

    /// Caches the attributes of a file in a delegated directory, unless they have changed since the request
    /// was sent.
    pub fn learn_file(&mut self, found: &pb::Attributes, asked: HoldSequence, shared: &SharedState) {
        let inode = InodeId(found.inode);
        let is_current =
            self.unrecorded.max(self.changed(inode)) < asked && shared.passing_in(inode).next().is_none();
        if is_current && !inode.is_directory() && found.linked.is_none() && self.inodes.len() < FILES_MAX {
            self.inodes.entry(inode).or_default().attributes.get_or_insert_with(|| found.clone());
        }
    }

    /// Reconciles the attributes in a reply with the cache. If the inode has cached attributes, they replace
    /// the reply's. Otherwise, if the inode is a delegated directory, the reply's attributes are cached,
    /// unless the directory has changed since the request was sent.
    pub fn merge(&mut self, found: &mut Option<pb::Attributes>, asked: HoldSequence, shared: &SharedState) {
        let Some(found) = found else { return };
        let inode = InodeId(found.inode);
        let Some(directory) = self.directories.get(&inode).filter(|it| it.listed != ListingProgress::Nothing)
        else {
            if let Some(attributes) = self.attributes(inode) {
                // Keep these fields from the reply, because the janitor and readers change them without
                // recalling the write delegation.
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

    /// Invalidates a name, because a write that bypasses the queue may change it.
    pub fn forget(&mut self, (inode, name): &Place, sequence: HoldSequence) {
        let directory = self.directories.get_mut(inode).filter(|_| !name.is_empty());
        let before = directory
            .and_then(|directory| directory.names.insert(name.clone(), (CachedName::Unknown, sequence)));
        if let Some((CachedName::Present { target, .. }, _)) = before {
            self.forget_attributes(target, sequence);
        }
        self.forget_attributes(*inode, sequence);
    }

    fn forget_attributes(&mut self, inode: InodeId, sequence: HoldSequence) {
        if self.directories.contains_key(&inode) || self.inodes.contains_key(&inode) {
            let known = self.inodes.entry(inode).or_default();
            known.attributes = None;
            known.directory = None;
            known.changed = sequence;
        } else if !inode.is_directory() {
            self.unrecorded = sequence;
        }
    }

    /// Drops a directory and its files from the cache, because other clients may change them from now on.
    pub fn release(&mut self, inode: InodeId) {
        let names =
            self.directories.remove(&inode).into_iter().flat_map(|directory| directory.names.into_values());
        for (name, _) in names {
            if let CachedName::Present { target, .. } = name
                && !target.is_directory()
            {
                let known = self.inodes.remove(&target);
                self.unrecorded = self.unrecorded.max(known.unwrap_or_default().changed);
            }
        }
        self.inodes.remove(&inode);
    }

    /// Evicts the attributes of files that have no queued changes, unless a write delegation covers those
    /// attributes and the cache is not full. `front` is the sequence number of the first queued item.
    pub fn prune(&mut self, front: Option<HoldSequence>, covers_files: bool, now: Duration) {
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

    /// Otherwise a queued move of the locked name would be acknowledged immediately and rejected by the shard
    /// later.
    #[test]
    fn names_with_object_locks_are_not_cached() {
        let plain = pb::Entry { name: "plain".into(), target: 7, ..Default::default() };
        let version = Some(pb::VersionState { has_legal_hold: true, ..Default::default() });
        let entries = [pb::Entry { name: "locked".into(), version, ..plain.clone() }, plain];
        let mut directory = CachedDirectory::new(ListingProgress::Nothing, HoldSequence::default());
        directory.add_page(&entries, false);
        assert_eq!(entries.map(|entry| directory.name(&entry.name).0 == CachedName::Unknown), [true, false]);
    }
}
