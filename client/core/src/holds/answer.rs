//! Answers reads from the cache of delegated directories, and determines which queued changes all other reads
//! must wait for (HO-3).

use std::ops::Bound;

use bytes::Bytes;
use eggs_proto::limits::{CLASS_INLINE, PAGE_ENTRIES_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, pb, policy};

use super::HoldSequence;
use super::name_cache::{CachedName, ListingProgress, NameCache};

impl NameCache {
    /// Answers a read if everything that it asks for is cached.
    pub fn answer(&mut self, op: &Op) -> Option<Reply> {
        match op {
            Op::Stat(pb::Stat { inode, at: 0 }) => Some(Reply::Stat(pb::StatReply {
                attributes: Some(self.attributes(InodeId(*inode))?.clone()),
            })),
            Op::Walk(walk) if walk.at == 0 => self.walk(walk).map(Reply::Walk),
            // Listings with a prefix are not answered from the cache, because history queries use them and
            // need to know where each name was moved from.
            Op::List(list) if list.at == 0 && !list.dead && list.prefix.is_empty() && list.only.is_none() => {
                self.list(list).map(Reply::List)
            }
            _ => None,
        }
    }

    /// Answers a path lookup from the cache, by resolving the path's first component.
    fn walk(&mut self, walk: &pb::Walk) -> Option<pb::WalkReply> {
        let mut reply = pb::WalkReply { inode: walk.start, ..Default::default() };
        let Some((name, rest)) = walk.components.split_first() else {
            // A lookup with an empty path is answered only for a file. For a directory, only the shard knows
            // where new subdirectories are placed.
            return InodeId(walk.start).is_file().then(|| self.describe(walk, reply))?;
        };
        let found = self.name(walk.start, name);
        reply.policies = Some(self.directories.get(&InodeId(walk.start))?.policies.clone());
        let (target, created_at) = match found {
            CachedName::Present { target, created_at, .. } if !target.is_link() => (target, created_at),
            CachedName::Absent => {
                reply.stopped = Some(ShardError::NotFound.with(format_args!("'{}'", name.escape_ascii())));
                return Some(reply);
            }
            _ => return None,
        };
        reply.consumed = 1;
        reply.inode = target.0;
        reply.directory = walk.start;
        reply.created_at = created_at;
        if rest.is_empty() { self.describe(walk, reply) } else { Some(reply) }
    }

    /// Adds the requested details of the inode at which a path lookup ends. The file's spans and shared
    /// ranges (pieces) are usually omitted, and are fetched by the first read.
    fn describe(&self, walk: &pb::Walk, mut reply: pb::WalkReply) -> Option<pb::WalkReply> {
        let inode = InodeId(reply.inode);
        let attributes = self.attributes(inode)?;
        if walk.want_spans && !inode.is_directory() {
            // The caller always needs a symlink's target, which is not cached, so let the shard answer.
            if !inode.is_file() {
                return None;
            }
            let contents = self.recent.iter().find(|(of, bytes)| *of == inode && !bytes.is_empty());
            reply.spans.extend(contents.map(|(_, bytes)| inline(bytes, attributes)));
            reply.all_spans = contents.is_some() || attributes.size == 0;
        }
        if let Some((own, above)) = attributes.policies.clone().zip(reply.policies.as_ref()) {
            reply.policies = Some(policy::inherit(own, above));
        }
        reply.attributes = walk.want_attributes.then(|| attributes.clone());
        Some(reply)
    }

    fn list(&self, list: &pb::List) -> Option<pb::ListReply> {
        let inode = InodeId(list.directory);
        let directory = self.directories.get(&inode).filter(|it| it.listed == ListingProgress::All)?;
        let limit = if list.limit == 0 { PAGE_ENTRIES_MAX } else { list.limit.min(PAGE_ENTRIES_MAX) };
        let mut reply = pb::ListReply::default();
        let after = (Bound::Excluded(&list.after_name), Bound::Unbounded);
        for (name, (found, _)) in directory.names.range::<Bytes, _>(after) {
            let (target, created_at, is_placeholder) = match *found {
                CachedName::Present { target, created_at, is_placeholder } => {
                    (target, created_at, is_placeholder)
                }
                CachedName::Absent => continue,
                CachedName::Unknown => return None,
            };
            if reply.entries.len() == limit as usize {
                reply.more = true;
                break;
            }
            // A hard link always needs its attributes, because only they say which file it points to.
            let needs_attributes =
                (list.want_attributes || target.is_link()) && target.shard() == inode.shard();
            let attributes = if needs_attributes { Some(self.attributes(target)?.clone()) } else { None };
            reply.entries.push(pb::Entry {
                name: name.clone(),
                target: target.0,
                created_at,
                attributes,
                placeholder: is_placeholder?,
                ..Default::default()
            });
        }
        Some(reply)
    }

    /// Returns the sequence number of the last queued change that a read could observe, or `None` if the read
    /// could observe any queued change.
    pub fn seen_by(&self, op: &Op) -> Option<HoldSequence> {
        match op {
            Op::Stat(pb::Stat { inode, at: 0 })
            | Op::List(pb::List { directory: inode, at: 0, .. })
            | Op::GetSpans(pb::GetSpans { file: inode, .. })
            | Op::GetPieces(pb::GetPieces { file: inode, .. }) => Some(self.changed(InodeId(*inode))),
            Op::OpenMany(op) => op.inodes.iter().map(|&inode| self.changed(InodeId(inode))).max(),
            Op::Walk(walk) if walk.at == 0 => {
                let directory = self.directories.get(&InodeId(walk.start));
                Some(match directory.zip(walk.components.first()).map(|(it, name)| it.name(name)) {
                    Some((CachedName::Present { target, .. }, changed)) => changed.max(self.changed(target)),
                    Some((_, changed)) => changed,
                    None => self.changed(InodeId(walk.start)),
                })
            }
            Op::AwaitChange(_) | Op::TestLock(_) => Some(HoldSequence::default()),
            _ => None,
        }
    }
}

fn inline(bytes: &Bytes, attributes: &pb::Attributes) -> pb::Span {
    pb::Span {
        size: bytes.len() as u32,
        crc: attributes.crc.unwrap_or_default(),
        storage_class: u32::from(CLASS_INLINE),
        inline: bytes.clone(),
        ..Default::default()
    }
}
