//! Caches the shards' most recent replies, so that a client can serve them while the shards are unreachable
//! (ADR 0049).
//!
//! Cached replies miss changes that other clients have made since. This client's own changes invalidate the
//! affected replies, so it never reads an older state than it has written.

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_proto::pb::{shard_reply, shard_request};
use eggs_proto::{InodeId, Message as _, pb};

/// Size of each of the two generations of cached requests and replies. When the newer generation is full, the
/// older one is dropped.
const GENERATION_BYTES: usize = 32 << 20;
/// Memory overhead of an entry, in addition to its request and its reply.
const ENTRY_BYTES: usize = 200;
/// Maximum number of inodes with changed attributes that are tracked. At this limit, the whole cache is
/// cleared.
const CHANGED_MAX: usize = 200_000;
/// The name under which listings are cached. No directory entry can have this name.
const LISTING: Bytes = Bytes::from_static(b"/");

/// A cacheable read request, either for one name in a directory or for an inode.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    inode: InodeId,
    name: Bytes,
    request: Vec<u8>,
}

impl Question {
    /// Returns the cache key for `op`, or `None` if it is not cacheable. Rewrites the request to fetch all
    /// information about its name or page, so that one reply can serve every later request for it.
    pub fn of(op: &mut shard_request::Op) -> Option<Question> {
        use shard_request::Op;
        let (inode, name) = match op {
            Op::Walk(walk) if walk.second.is_none() => {
                // Look up only the first path component. The caller continues with the remaining components,
                // as it does when a path crosses to another shard.
                walk.components.truncate(1);
                walk.knows_links |= !walk.want_spans;
                (walk.want_attributes, walk.want_spans) = (true, true);
                (walk.start, walk.components.first().cloned().unwrap_or_default())
            }
            Op::List(list) => {
                (list.want_attributes, list.ahead) = (true, None);
                (list.directory, LISTING)
            }
            Op::Stat(stat) => (stat.inode, Bytes::new()),
            // File contents are immutable, so these replies are not tied to an inode or a name.
            Op::GetSpans(_) | Op::GetPieces(_) | Op::OpenMany(_) => (0, Bytes::new()),
            _ => return None,
        };
        let mut request = Vec::new();
        op.encode(&mut request);
        Some(Question { inode: InodeId(inode), name, request })
    }
}

#[derive(Debug, Default)]
struct CachedReply {
    /// The reply as an encoded [`pb::ShardReply`], so that it does not keep a network buffer alive.
    answer: Option<Vec<u8>>,
    /// Sequence number of the earliest read whose reply may be cached in this entry. The reply to an earlier
    /// read may predate a change.
    since: u64,
}

#[derive(Debug, Default)]
pub struct Answers {
    /// The two generations of entries, newer first.
    generations: [BTreeMap<Question, CachedReply>; 2],
    bytes: usize,
    reads: u64,
    /// Inodes whose attributes have changed, or that are the hidden directory (anchor) of a hard-linked file
    /// whose contents have changed. Each maps to the sequence number of the last read before the change.
    /// Older replies that mention these inodes are stale.
    changed: BTreeMap<u64, u64>,
}

impl Answers {
    /// Registers a read before it is sent. Returns the number to pass to [`Answers::answered`].
    pub fn asked(&mut self, question: &Question) -> u64 {
        self.reads += 1;
        if !self.generations[0].contains_key(question) {
            if self.bytes > GENERATION_BYTES {
                self.generations.swap(0, 1);
                (self.generations[0], self.bytes) = (BTreeMap::new(), 0);
            }
            let entry = self.generations[1]
                .remove(question)
                .unwrap_or(CachedReply { answer: None, since: self.reads });
            self.bytes += ENTRY_BYTES + question.request.len() + entry.answer.as_ref().map_or(0, Vec::len);
            self.generations[0].insert(question.clone(), entry);
        }
        self.reads
    }

    pub fn answered(&mut self, question: &Question, read: u64, answer: shard_reply::Result) {
        if let Some(entry) = self.generations[0].get_mut(question).filter(|entry| entry.since <= read) {
            let answer =
                pb::ShardReply { header: None, result: Some(answer), tickets: Vec::new(), shared: None }
                    .encode_to_vec();
            self.bytes = self.bytes + answer.len() - entry.answer.as_ref().map_or(0, Vec::len);
            *entry = CachedReply { answer: Some(answer), since: read };
        }
    }

    pub fn last(&self, question: &Question) -> Option<shard_reply::Result> {
        let entry = self.generations.iter().find_map(|entries| entries.get(question))?;
        let answer = entry.answer.as_ref()?;
        // Search the encoded reply for the ids of changed inodes, which are encoded as `fixed64` in every
        // kind of reply. A false match only discards a cached reply.
        let mut mentioned = answer.windows(8).filter_map(|id| Some(u64::from_le_bytes(id.try_into().ok()?)));
        if mentioned.any(|inode| self.changed.get(&inode).is_some_and(|&before| entry.since <= before)) {
            return None;
        }
        pb::ShardReply::decode_slice(answer).ok()?.result
    }

    /// Invalidates a name and the listings of its directory. An empty name stands for the attributes of
    /// `inode`.
    pub fn forget(&mut self, inode: InodeId, name: &Bytes) {
        if self.changed.len() >= CHANGED_MAX {
            self.forget_all();
        }
        if name.is_empty() || inode.is_anchor() {
            self.changed.insert(inode.0, self.reads);
        }
        for name in [name, &LISTING] {
            self.forget_name(inode, name.clone());
        }
    }

    fn forget_name(&mut self, inode: InodeId, name: Bytes) {
        let first = Question { inode, name, request: Vec::new() };
        for entries in &mut self.generations {
            let from = entries.range(&first..).map(|(question, _)| question);
            let meant: Vec<_> =
                from.take_while(|it| it.inode == inode && it.name == first.name).cloned().collect();
            meant.iter().for_each(|question| drop(entries.remove(question)));
        }
    }

    pub fn forget_all(&mut self) {
        *self = Answers { reads: self.reads, ..Answers::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look_up(name: &str) -> Question {
        let walk = pb::Walk { start: 7, components: vec![name.to_owned().into()], ..pb::Walk::default() };
        Question::of(&mut shard_request::Op::Walk(walk)).unwrap()
    }

    fn found(inode: u64) -> shard_reply::Result {
        shard_reply::Result::Walk(pb::WalkReply { inode, ..pb::WalkReply::default() })
    }

    #[test]
    fn reply_overtaken_by_a_change_is_not_cached() {
        let (mut answers, [a, b]) = (Answers::default(), ["a", "b"].map(look_up));
        let [early, other] = [&a, &b].map(|question| answers.asked(question));
        answers.forget(InodeId(7), &Bytes::from("a"));
        let late = answers.asked(&a);
        answers.answered(&a, early, found(1));
        answers.answered(&b, other, found(2));
        assert_eq!((answers.last(&a), answers.last(&b)), (None, Some(found(2))));
        answers.answered(&a, late, found(3));
        assert_eq!(answers.last(&a), Some(found(3)));
        answers.forget(InodeId(3), &Bytes::new());
        assert_eq!((answers.last(&a), answers.last(&b)), (None, Some(found(2))), "after a chmod");
        answers.forget_all();
        assert_eq!((answers.last(&a), answers.last(&b)), (None, None));
    }

    #[test]
    #[ignore = "in the full suite"]
    fn repeated_reads_stay_cached_and_others_are_evicted() {
        let mut answers = Answers::default();
        for n in 0..3 * GENERATION_BYTES / ENTRY_BYTES {
            let question = look_up(&(if n % 10_000 == 0 { 0 } else { n }).to_string());
            let read = answers.asked(&question);
            answers.answered(&question, read, found(1));
        }
        assert!(answers.last(&look_up("0")).is_some() && answers.last(&look_up("1")).is_none());
        assert!(answers.generations.iter().all(|entries| entries.len() <= GENERATION_BYTES / ENTRY_BYTES));
    }
}
