//! Builds the replies that the shard would give (CL-50). A read that needs anything that is not cached gets
//! no reply here.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::{PAGE_ENTRIES_MAX, WALK_COMPONENTS_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, names, pb, policy};

use super::known::{EdgeVersionInfo, SharedEdge, SharedName, SharedNameCache};

/// Returns whether the walk reads the current state and treats directory entries as they are stored. A walk
/// that carries the outcome of a transaction gets different results.
pub(super) fn is_plain(walk: &pb::Walk) -> bool {
    walk.at == 0 && walk.moved.is_empty() && walk.not_moved.is_empty() && walk.exchanged.is_empty()
}

impl SharedNameCache {
    pub fn answer(&mut self, op: &Op, now: Duration) -> Option<Reply> {
        match op {
            Op::Stat(stat) => {
                self.note_use(stat.inode, now);
                let attributes = self.attributes(InodeId(stat.inode))?;
                Some(Reply::Stat(pb::StatReply { attributes: Some(attributes) }))
            }
            Op::Walk(walk) => {
                self.note_use(walk.start, now);
                let Some(mut reply) = self.walk(walk) else {
                    self.miss(InodeId(walk.start), walk.components.first()?);
                    return None;
                };
                reply.second = walk.second.as_ref().and_then(|second| self.walk(second)).map(Box::new);
                Some(Reply::Walk(reply))
            }
            Op::List(list) => {
                self.note_use(list.directory, now);
                self.list(list).map(Reply::List)
            }
            _ => None,
        }
    }

    fn note_use(&mut self, inode: u64, now: Duration) {
        if let Some(directory) = self.directories.get_mut(&InodeId(inode)) {
            directory.used_at = now;
        }
    }

    fn attributes(&self, inode: InodeId) -> Option<pb::Attributes> {
        if inode.is_directory() {
            let attributes = self.directories.get(&inode)?.attributes.as_ref()?.unpack()?;
            // A write in flight in the parent may be renaming this directory, which is only known once that
            // write's result arrives.
            let parent = InodeId(attributes.parent.unwrap_or_default());
            return (!self.changes.attributes.is_being_written(&parent)).then_some(attributes);
        }
        let (directory, name) = self.files.get(&inode)?;
        self.edge(*directory, name)?.attributes.as_ref()?.unpack()
    }

    /// Resolves as many components as are cached, but at least one. The caller continues with the remaining
    /// components.
    fn walk(&self, walk: &pb::Walk) -> Option<pb::WalkReply> {
        if !is_plain(walk) || walk.components.len() > WALK_COMPONENTS_MAX {
            return None;
        }
        let mut reply = pb::WalkReply { inode: walk.start, ..Default::default() };
        if walk.components.is_empty() {
            // A walk without components that does not want attributes is asking where new subdirectories are
            // placed, which no read delegation covers.
            return self.describe(walk, reply).filter(|_| walk.want_attributes);
        }
        for name in &walk.components {
            let Some(next) = self.step(walk, &reply, name) else { break };
            reply = next;
            if reply.stopped.is_some() {
                break;
            }
        }
        (reply.consumed > 0 || reply.stopped.is_some()).then_some(reply)
    }

    /// Returns the reply after resolving one more component.
    fn step(&self, walk: &pb::Walk, before: &pb::WalkReply, name: &Bytes) -> Option<pb::WalkReply> {
        let here = InodeId(before.inode);
        let directory = self.directories.get(&here)?;
        names::validate(name).ok()?;
        let policies = self.policies(here, before)?;
        let edge = match directory.name(name) {
            SharedName::Unknown => return None,
            SharedName::Present(edge) => edge,
            SharedName::Absent => {
                let stopped = ShardError::NotFound.with(format_args!("'{}'", name.escape_ascii()));
                let attributes = if walk.want_attributes { self.attributes(here) } else { None };
                return Some(pb::WalkReply {
                    stopped: Some(stopped),
                    attributes,
                    policies: Some(policies),
                    ..before.clone()
                });
            }
        };
        let latest_before = before.moved_at.max(before.created_at);
        let reply = pb::WalkReply {
            consumed: before.consumed + 1,
            inode: edge.target.0,
            directory: here.0,
            created_at: edge.created_at,
            version: edge.at_key.as_ref().and_then(|it| it.version),
            key_state: edge.at_key.as_ref().and_then(|it| it.key_state),
            moved_at: if latest_before > edge.created_at { latest_before } else { 0 },
            policies: Some(policies),
            ..Default::default()
        };
        if edge.target.shard() != self.shard {
            Some(reply)
        } else if reply.consumed as usize == walk.components.len() {
            self.describe(walk, reply)
        } else {
            edge.target.is_directory().then_some(reply)
        }
    }

    /// Returns the effective policies of a walk after it enters `directory`.
    fn policies(&self, directory: InodeId, before: &pb::WalkReply) -> Option<pb::Policies> {
        let own = self.directories.get(&directory)?.policies.as_ref()?;
        let above = before.policies.clone().unwrap_or_default();
        Some(if *own == pb::Policies::default() { above } else { policy::inherit(own.clone(), &above) })
    }

    /// Adds the information that the shard returns about the inode at which a walk ends.
    fn describe(&self, walk: &pb::Walk, mut reply: pb::WalkReply) -> Option<pb::WalkReply> {
        let inode = InodeId(reply.inode);
        if inode.is_directory() {
            reply.policies = Some(self.policies(inode, &reply)?);
        }
        reply.policies.get_or_insert_default();
        if walk.want_attributes || inode.is_link() {
            let attributes = self.attributes(inode)?;
            let is_empty = !inode.is_directory() && attributes.size == 0 && attributes.own_size.is_none();
            reply.all_spans = is_empty && walk.want_spans && (walk.knows_links || !inode.is_link());
            reply.attributes = Some(attributes);
        }
        Some(reply)
    }

    fn list(&self, list: &pb::List) -> Option<pb::ListReply> {
        let inode = InodeId(list.directory);
        let directory = self.directories.get(&inode)?;
        // A write in flight may remove the directory.
        if !list.prefix.is_empty()
            || list.after_name.contains(&0)
            || self.changes.attributes.is_being_written(&inode)
        {
            return None;
        }
        let limit = if list.limit == 0 { PAGE_ENTRIES_MAX } else { list.limit.min(PAGE_ENTRIES_MAX) };
        let mut reply = pb::ListReply::default();
        for (name, known) in directory.after(&list.after_name) {
            let edge = match known {
                SharedName::Absent => continue,
                SharedName::Unknown => return None,
                SharedName::Present(edge) => edge,
            };
            if reply.entries.len() == limit as usize {
                reply.more = true;
                return Some(reply);
            }
            if !directory.is_listed(name) || !edge.is_listed {
                return None;
            }
            reply.entries.push(self.entry(name, edge, list.want_attributes)?);
        }
        directory.is_whole.then_some(reply)
    }

    fn entry(&self, name: &Bytes, edge: &SharedEdge, want_attributes: bool) -> Option<pb::Entry> {
        let has_attributes = (want_attributes || edge.target.is_link()) && edge.target.shard() == self.shard;
        let attributes = match &edge.attributes {
            _ if !has_attributes => None,
            Some(attributes) => Some(attributes.unpack()?),
            None => Some(self.attributes(edge.target)?),
        };
        let EdgeVersionInfo { version, key_state, dropped } =
            edge.at_key.as_deref().cloned().unwrap_or_default();
        Some(pb::Entry {
            name: name.clone(),
            target: edge.target.0,
            created_at: edge.created_at,
            placeholder: edge.placeholder,
            came_from: edge.came_from.as_deref().cloned(),
            attributes,
            version,
            key_state,
            dropped,
            ..Default::default()
        })
    }
}
