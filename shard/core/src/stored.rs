//! Listings for the janitor: all files, and the files with blocks on a given block service.

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{Table, TableError};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::{BlockServiceId, InodeId, InodeType, ShardId, pb};

use crate::context::{OpError, read_meta};
use crate::horizon::is_deferred;
use crate::read::page_limit;
use crate::schema::{self, Key};
use crate::{block_index, pieces, uncopied};

/// Lists the published files. Symlinks are skipped, because they are never stored in blocks.
pub(crate) fn list_files(view: &dyn Table, op: &pb::ListFiles) -> Result<pb::ListFilesReply, OpError> {
    let limit = page_limit(op.limit);
    let mut reply = pb::ListFilesReply::default();
    let from = after(&schema::file_key(InodeId(op.after_file)));
    let to = schema::file_key(InodeId::new(InodeType::Symlink, ShardId(0), 0));
    let uncopied_since = op.uncopied_since.map(|since| uncopied::recorded_since(view, since)).transpose()?;
    let mut rows = 0;
    scan(view, &from, &to, |key, value| {
        reply.more = reply.files.len() == limit || rows >= uncopied::ROWS_MAX;
        if reply.more {
            return Ok(false);
        }
        let Some(Key::File(file)) = Key::parse(key) else { return Err(not_a_key()) };
        let row: pb::FileRow = schema::decode(value.clone())?;
        if let Some(since) = uncopied_since {
            reply.looked_at = file.0;
            rows += 1;
            if !uncopied::is_listed(view, (file, &row), since, &mut rows)? {
                return Ok(true);
            }
        }
        let (size, crc) = pieces::own_sums(&row);
        reply.files.push(pb::StoredFile {
            file: file.0,
            size,
            crc,
            scrubbed_at: row.scrubbed_at,
            created_at: row.created_at,
        });
        Ok(true)
    })?;
    Ok(reply)
}

/// Lists the files with blocks on a block service. Blocks that belong to spans are found through an index.
/// Blocks that are still being written belong to no span yet, so the unfinished files are searched for them.
/// Those files are also searched for garbage blocks that may be waiting for a backup, because a disk is not
/// empty until such blocks are erased (BK-2).
pub(crate) fn list_service_files(
    view: &dyn Table,
    op: &pb::ListServiceFiles,
) -> Result<pb::ListServiceFilesReply, OpError> {
    let limit = page_limit(op.limit);
    let mut reply = pb::ListServiceFilesReply::default();
    let service = BlockServiceId(op.block_service);
    let from = after(&schema::blocks_key(service, InodeId(op.after_file)));
    let to = prefix_end(&schema::id_key(schema::BLOCKS, service.0));
    scan(view, &from, &to, |key, value| {
        reply.more = reply.files.len() == limit;
        if reply.more {
            return Ok(false);
        }
        let Some(Key::Blocks(_, file)) = Key::parse(key) else { return Err(not_a_key()) };
        let row: pb::BlockCountRow = schema::decode(value.clone())?;
        let listed = pb::ServiceFile { file: file.0, blocks: row.blocks, ..Default::default() };
        reply.files.push(match schema::get::<pb::FileRow, _>(view, &schema::file_key(file))? {
            Some(row) => pb::ServiceFile { published: true, size: row.size, ..listed },
            None => unpublished(view, listed)?,
        });
        Ok(true)
    })?;
    let to = match reply.files.last() {
        Some(last) if reply.more => after(&schema::eden_key(InodeId(last.file))),
        _ => prefix_end(&[schema::EDEN]),
    };
    // Fetch one more than fits, to find out whether there are more.
    for found in outside_spans(view, op, &to, limit + 1)? {
        match reply.files.binary_search_by_key(&found.file, |listed| listed.file) {
            Ok(at) => reply.files[at].blocks += found.blocks,
            Err(at) => reply.files.insert(at, found),
        }
    }
    reply.more |= reply.files.len() > limit;
    reply.files.truncate(limit);
    Ok(reply)
}

/// Completes a listing entry with the state of its unfinished file.
fn unpublished(view: &dyn Table, listed: pb::ServiceFile) -> Result<pb::ServiceFile, TableError> {
    let row: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(InodeId(listed.file)))?;
    let row = row.ok_or_else(|| TableError("blocks are counted of a file that is not there".to_owned()))?;
    Ok(pb::ServiceFile { deadline: row.deadline, expired: row.expired, ..listed })
}

/// Returns up to `limit` files after `after_file` that have blocks on the service that are not in the reverse
/// block index (the B table).
fn outside_spans(
    view: &dyn Table,
    op: &pb::ListServiceFiles,
    to: &[u8],
    limit: usize,
) -> Result<Vec<pb::ServiceFile>, TableError> {
    let service = BlockServiceId(op.block_service);
    let after_file = InodeId(op.after_file);
    let mut files = Vec::new();
    let has_horizon = read_meta(view)?.level >= LEVEL_0_4_0;
    scan(view, &after(&schema::eden_key(after_file)), to, |key, value| {
        let Some(Key::Eden(file)) = Key::parse(key) else { return Err(not_a_key()) };
        if is_deferred(file) {
            return Ok(false);
        }
        let row: pb::EdenRow = schema::decode(value.clone())?;
        let may_wait = row.expired && has_horizon;
        let pending = row.pending.iter().filter(|_| !row.expired || may_wait).flat_map(block_index::blocks);
        // Reserved blocks are listed as garbage until their file is published (SH-27).
        let is_reserved = op.with_reserved && row.reserved.is_some() && !row.expired;
        let all = pending.chain(row.garbage.iter().filter(|_| may_wait || is_reserved));
        let blocks = all.filter(|block| block.block_service == service.0).count() as u32;
        if blocks > 0 {
            let pb::EdenRow { deadline, expired, .. } = row;
            files.push(pb::ServiceFile { file: file.0, blocks, deadline, expired, ..Default::default() });
        }
        Ok(files.len() < limit)
    })?;
    Ok(files)
}

fn not_a_key() -> TableError {
    TableError("a key of the files or their blocks is invalid".to_owned())
}
