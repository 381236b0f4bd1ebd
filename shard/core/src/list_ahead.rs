//! Read-ahead for tree walks: lists the directories that a walk will enter next along with the requested one.

use eggs_machine::Table;
use eggs_proto::{InodeId, Message, ShardId, pb};

use crate::context::OpError;
use crate::list::list;
use crate::read::PAGE_BYTES;

/// Limits on the number of directories examined and on their total entries, which keep the work to a few
/// milliseconds.
const DIRECTORIES_MAX: usize = 32;
const ENTRIES_MAX: usize = 1024;
/// Maximum number of entries in a directory that is listed ahead. A larger directory is worth a request of
/// its own.
const EACH_MAX: u32 = 256;

/// Lists the directories that a tree walk will enter after `page`, which is the reply to the request without
/// `ahead`. The result and `page` together still fit in one message.
pub(crate) fn list_ahead(
    shard: ShardId,
    view: &dyn Table,
    page: &pb::ListReply,
    (ahead, token): (&pb::ListAhead, u64),
) -> Result<Vec<pb::ListedAhead>, OpError> {
    // A stack, with the next directory on top.
    let mut left: Vec<u64> = ahead.next.iter().take(DIRECTORIES_MAX).rev().copied().collect();
    left.extend(subdirectories(shard, page).rev());
    let mut listed = Vec::new();
    let mut entries = 0;
    let mut bytes = size(page);
    for _ in 0..DIRECTORIES_MAX {
        let Some(directory) = left.pop().filter(|_| entries < ENTRIES_MAX) else { break };
        let op = pb::List { directory, limit: EACH_MAX, want_attributes: true, token, ..Default::default() };
        let page = match list(shard, view, &op) {
            Err(OpError::Refused(_)) => continue,
            page => page?,
        };
        entries += page.entries.len();
        bytes += size(&page);
        if page.more || bytes > PAGE_BYTES {
            break;
        }
        left.extend(subdirectories(shard, &page).rev());
        listed.push(pb::ListedAhead { directory, entries: page.entries });
    }
    Ok(listed)
}

fn subdirectories(shard: ShardId, page: &pb::ListReply) -> impl DoubleEndedIterator<Item = u64> {
    let is_here = move |&target: &u64| InodeId(target).is_directory() && InodeId(target).shard() == shard;
    page.entries.iter().map(|entry| entry.target).filter(is_here)
}

fn size(page: &pb::ListReply) -> usize {
    page.entries.iter().map(Message::encoded_len).sum()
}
