//! Caches the parts of a reply that read delegations (holds) have covered continuously since before the shard
//! performed the read (CL-51).

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use super::InFlightRead;
use super::answer::is_plain;
use super::changes::LeaseSequence;
use super::known::{EdgeVersionInfo, PackedAttributes, SharedEdge, SharedName, SharedNameCache};

/// Context of a read whose reply has arrived.
struct ReplyContext {
    asked: LeaseSequence,
    /// The directories whose read delegations were granted with the reply and have not been recalled since.
    granted: Vec<InodeId>,
}

/// A page of a listing, with the names that follow `after`.
struct ListedPage<'a> {
    directory: InodeId,
    after: &'a Bytes,
    entries: &'a [pb::Entry],
    more: bool,
}

impl SharedNameCache {
    pub fn learn(&mut self, asked: &InFlightRead, granted: &[u64], op: &Op, reply: &Reply, now: Duration) {
        if !self.changes.reach_back_to(asked.sequence) {
            return;
        }
        let mut sight = ReplyContext { asked: asked.sequence, granted: Vec::new() };
        for &wanted in asked.share.iter().flat_map(|share| &share.directories) {
            let directory = InodeId(wanted);
            if granted.contains(&wanted) && self.changes.recalls.is_as_asked(&directory, sight.asked) {
                self.grant(directory, now);
                sight.granted.push(directory);
            } else {
                self.refuse(directory, now);
            }
        }
        match (op, reply) {
            (Op::Stat(_), Reply::Stat(reply)) => self.learn_attributes(&sight, reply.attributes.as_ref()),
            (Op::OpenMany(many), Reply::OpenMany(reply)) => {
                for (&inode, opened) in many.inodes.iter().zip(&reply.inodes) {
                    if self.files.contains_key(&InodeId(inode)) {
                        self.spans.insert(InodeId(inode), opened, now);
                    } else {
                        self.learn_attributes(&sight, opened.attributes.as_ref());
                    }
                }
            }
            (Op::Walk(walk), Reply::Walk(reply)) => {
                self.learn_walk(&sight, walk, reply);
                if let Some((walk, reply)) = walk.second.as_deref().zip(reply.second.as_deref()) {
                    self.learn_walk(&sight, walk, reply);
                }
            }
            (Op::List(list), Reply::List(reply)) if list.prefix.is_empty() && list.only.is_none() => {
                let directory = InodeId(list.directory);
                let page = ListedPage {
                    directory,
                    after: &list.after_name,
                    entries: &reply.entries,
                    more: reply.more,
                };
                self.learn_page(&sight, &page);
                for pb::ListedAhead { directory, entries } in &reply.ahead {
                    let page = ListedPage {
                        directory: InodeId(*directory),
                        after: &Bytes::new(),
                        entries,
                        more: false,
                    };
                    self.learn_page(&sight, &page);
                }
            }
            _ => {}
        }
    }

    /// Returns whether this client has had a read delegation on the directory continuously since before the
    /// shard performed the read.
    fn has_held(&self, sight: &ReplyContext, inode: InodeId) -> bool {
        self.directories
            .get(&inode)
            .is_some_and(|it| it.since < sight.asked || sight.granted.contains(&inode))
    }

    fn is_current(&self, sight: &ReplyContext, directory: InodeId, name: &Bytes) -> bool {
        self.has_held(sight, directory)
            && self.changes.names.is_as_asked(&(directory, name.clone()), sight.asked)
    }

    /// Caches the result of a path walk. The reply only describes the last directory entry that was found,
    /// and the missing name after it, if there is one.
    fn learn_walk(&mut self, sight: &ReplyContext, walk: &pb::Walk, reply: &pb::WalkReply) {
        if !is_plain(walk) {
            return;
        }
        let start = InodeId(walk.start);
        let end = InodeId(reply.inode);
        let consumed = reply.consumed as usize;
        let last = consumed.checked_sub(1).and_then(|last| walk.components.get(last));
        let directory = InodeId(reply.directory);
        if let Some(name) = last.filter(|name| self.is_current(sight, directory, name)) {
            let is_known = |edge: &SharedEdge| edge.target == end && edge.created_at == reply.created_at;
            if !self.edge(directory, name).is_some_and(is_known) {
                let at_key = EdgeVersionInfo {
                    version: reply.version,
                    key_state: reply.key_state,
                    dropped: Vec::new(),
                }
                .if_set();
                let edge =
                    SharedEdge { target: end, created_at: reply.created_at, at_key, ..SharedEdge::default() };
                self.set(directory, name, SharedName::Present(edge));
            }
        }
        let is_missing =
            reply.stopped.as_ref().is_some_and(|error| error.code == ShardError::NotFound.code());
        let missing = walk.components.get(consumed).filter(|_| is_missing);
        if let Some(name) = missing.filter(|name| self.is_current(sight, end, name)) {
            self.set(end, name, SharedName::Absent);
        }
        // The reply combines the policies of all directories on the path, so it only shows a directory's own
        // policies if the walk entered just one.
        let has_entered_one = consumed == 0 || (consumed == 1 && !end.is_directory());
        if has_entered_one
            && self.has_held(sight, start)
            && let Some(directory) = self.directories.get_mut(&start).filter(|it| it.policies.is_none())
        {
            directory.policies.clone_from(&reply.policies);
        }
        self.learn_attributes(sight, reply.attributes.as_ref());
    }

    fn learn_page(&mut self, sight: &ReplyContext, page: &ListedPage<'_>) {
        let inode = page.directory;
        let Some(directory) = self.directories.get(&inode).filter(|_| self.has_held(sight, inode)) else {
            return;
        };
        let last = page.entries.last().map(|last| &last.name);
        let is_ordered = page.entries.is_sorted_by(|one, next| one.name < next.name)
            && page.entries.first().is_none_or(|first| first.name > *page.after);
        if !is_ordered || (page.more && last.is_none()) {
            return;
        }
        let is_within = |name: &Bytes| !page.more || last.is_some_and(|last| name <= last);
        let is_in_page = |name: &Bytes| page.entries.binary_search_by(|entry| entry.name.cmp(name)).is_ok();
        let changed = self.changes.names.since(inode, page.after, sight.asked);
        // Names that this client has changed in the meantime keep their cached state. If that state is
        // unknown, the name must not count as absent.
        let is_unknown =
            |name: &&Bytes| is_within(name) && matches!(directory.name(name), SharedName::Unknown);
        let unknown: Vec<Bytes> = changed.iter().filter(is_unknown).cloned().collect();
        let within = directory.after(page.after).map(|(name, _)| name).take_while(|name| is_within(name));
        let absent: Vec<Bytes> = within
            .filter(|name| !is_in_page(name) && changed.binary_search(*name).is_err())
            .cloned()
            .collect();
        if let Some(directory) = self.directories.get_mut(&inode).filter(|it| it.is_listed(page.after)) {
            directory.is_whole |= !page.more;
            if let Some(last) = last.filter(|last| **last > directory.listed_until) {
                directory.listed_until = Bytes::copy_from_slice(last);
            }
        }
        for name in &unknown {
            self.set(inode, name, SharedName::Unknown);
        }
        for name in &absent {
            self.set(inode, name, SharedName::Absent);
        }
        for entry in page.entries.iter().filter(|entry| changed.binary_search(&entry.name).is_err()) {
            self.learn_entry(sight, inode, entry);
        }
    }

    fn learn_entry(&mut self, sight: &ReplyContext, directory: InodeId, entry: &pb::Entry) {
        if entry.locked_by != 0 {
            return self.set(directory, &entry.name, SharedName::Unknown);
        }
        let target = InodeId(entry.target);
        let known = self.edge(directory, &entry.name).filter(|known| known.target == target);
        let is_homeless = |found: &pb::Attributes| found.home != directory.0;
        let copy =
            |other: &pb::OtherName| pb::OtherName { name: Bytes::copy_from_slice(&other.name), ..*other };
        let at_key = EdgeVersionInfo {
            version: entry.version,
            key_state: entry.key_state,
            dropped: entry.dropped.clone(),
        };
        let edge = SharedEdge {
            target,
            at_key: at_key.if_set(),
            created_at: entry.created_at,
            is_listed: true,
            placeholder: entry.placeholder,
            came_from: entry.came_from.as_ref().map(copy).map(Box::new),
            is_homeless: entry.attributes.as_ref().is_some_and(is_homeless),
            attributes: known.and_then(|known| known.attributes.clone()),
        };
        let lacks_attributes = edge.attributes.is_none();
        self.set(directory, &entry.name, SharedName::Present(edge));
        if lacks_attributes {
            self.learn_attributes(sight, entry.attributes.as_ref());
        }
        // The listing cannot be served from the cache without the attributes of the subdirectories in it.
        if entry.attributes.is_some() {
            self.want_hold(target);
        }
    }

    fn learn_attributes(&mut self, sight: &ReplyContext, found: Option<&pb::Attributes>) {
        let Some(found) = found else { return };
        let inode = InodeId(found.inode);
        let home = InodeId(found.home);
        if !self.has_held(sight, home) {
            return;
        }
        let is_at_home = match self.directories.get_mut(&inode).filter(|_| inode == home) {
            Some(directory) => {
                directory.policies.clone_from(&found.policies);
                true
            }
            None => self
                .files
                .get(&inode)
                .is_some_and(|(directory, name)| *directory == home && self.is_current(sight, home, name)),
        };
        if is_at_home && self.changes.attributes.is_as_asked(&inode, sight.asked) {
            self.set_attributes(inode, Some(PackedAttributes::new(found)));
        }
    }
}
