//! Small files whose contents wait in the metadata until the janitor moves them to blocks (SH-35, ADR 0093).
//!
//! The contents are stored as ordinary inline spans, so clients of all releases can read them. A w row lists
//! each such file with the layout that its writer would have used.

use bytes::{Bytes, BytesMut};
use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{
    CELL_BYTES_MAX, CLASS_CLOUD, CLASS_INLINE, DATA_BLOCKS_MAX, INLINE_BYTES_MAX, LEVEL_0_6_0,
    PARITY_BLOCKS_MAX, WAITING_FILE_BYTES_MAX,
};
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, pb};

use crate::cluster::Cluster;
use crate::context::{ApplyContext, OpError, read_meta};
use crate::placement::{self, PlacementRequest};
use crate::schema::{self, Key, ShardTable};
use crate::{fitting, span};

/// Maximum size of the waiting contents of one shard. A tree is usually on one shard, and this is enough for
/// the few seconds until an idle janitor learns that a tree is being unpacked.
pub const SHARD_BYTES_MAX: u64 = 32 << 20;
/// Maximum size of the waiting contents of all shards that one host leads.
const HOST_BYTES_MAX: u64 = 128 << 20;
/// A host accepts no waiting contents if its metadata disk has less free space than this. The contents stay
/// in the log for a while after they have moved, and must not be the reason why that disk fills up.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// A smaller file is counted with this size, so that the limits also bound the number of files.
const COUNTED_BYTES_MIN: u64 = 4 << 10;
/// A page of the listing ends once its contents have reached this size.
const PAGE_BYTES: u64 = 2 << 20;

/// Returns how much a file of `size` bytes counts against the limits.
pub(crate) fn counted_bytes(size: u64) -> u64 {
    size.max(COUNTED_BYTES_MIN)
}

/// Builds the error that makes a writer store the blocks itself.
pub(crate) fn declined(why: impl std::fmt::Display) -> pb::Error {
    ShardError::TooLarge.with(format_args!("the contents cannot wait in the metadata: {why}"))
}

/// Returns the size of a shard's waiting contents.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn bytes<T: Table + ?Sized>(view: &T) -> Result<u64, TableError> {
    Ok(read_meta(&ByRef(view))?.waiting_bytes)
}

/// Returns how many more bytes a host may accept, given the waiting contents of the shards that it leads and
/// the free space on its metadata disk.
pub fn allowance(waiting_bytes: u64, free_bytes: u64) -> u64 {
    if free_bytes < FREE_BYTES_MIN { 0 } else { HOST_BYTES_MAX.saturating_sub(waiting_bytes) }
}

/// Takes the waiting contents of a command from the host's `allowance`, and declines those that exceed it.
pub fn charge(command: &mut pb::ShardCommand, allowance: &mut u64) {
    for chosen in &mut command.ops {
        let Some(pb::WriteOp { op: Some(Op::PutSmall(put)) }) = &chosen.op else { continue };
        if put.moves_to.is_none() {
            continue;
        }
        if let Some(left) = allowance.checked_sub(counted_bytes(put.bytes.len() as u64)) {
            *allowance = left;
        } else {
            chosen.op = None;
            chosen.refused = Some(declined("the host has no capacity for more"));
        }
    }
}

/// Checks that a shard with this metadata row accepts the contents of `op` for a later move to `layout`.
pub(crate) fn check(
    meta: &pb::ShardMetaRow,
    op: &pb::PutSmall,
    layout: pb::PlannedLayout,
) -> Result<(), pb::Error> {
    let is_on_disks = (u32::from(CLASS_INLINE) + 1..u32::from(CLASS_CLOUD)).contains(&layout.storage_class);
    let has_valid_blocks = (1..=DATA_BLOCKS_MAX).contains(&layout.data)
        && layout.parity <= PARITY_BLOCKS_MAX
        && layout.cell_size <= CELL_BYTES_MAX;
    if !is_on_disks || !has_valid_blocks {
        return Err(ShardError::BadSpan.with("the layout of waiting contents"));
    }
    // The janitor would store a file of zeros as a hole, which has no blocks to move to.
    if op.symlink || op.pieces.is_some() || op.bytes.iter().all(|&byte| byte == 0) {
        return Err(ShardError::Malformed.with("only a plain file with data can have waiting contents"));
    }
    let size = op.bytes.len() as u64;
    if meta.level < LEVEL_0_6_0 {
        return Err(declined("not all hosts are upgraded"));
    }
    if size > WAITING_FILE_BYTES_MAX.into() {
        return Err(declined(format_args!("the file has {size} bytes")));
    }
    if meta.waiting_bytes + counted_bytes(size) > SHARD_BYTES_MAX {
        return Err(declined("too many bytes are waiting already"));
    }
    Ok(())
}

/// Declines contents whose blocks could not be placed now. The writer then gets the usual error, and a full
/// cluster does not overflow into its metadata.
pub(crate) fn check_disks(cluster: &Cluster, size: u32, layout: pb::PlannedLayout) -> Result<(), pb::Error> {
    let pb::PlannedLayout { storage_class, data, parity, .. } = layout;
    let fits = if let Some(limits) = layout.fitting {
        let request = fitting::request(size, 0, storage_class, limits)?;
        fitting::fit(cluster, &request).is_ok()
    } else {
        let block_bytes = size.div_ceil(data).into();
        let request = PlacementRequest::new(storage_class, (data + parity) as usize, block_bytes);
        placement::choose(cluster, &request, &mut || 0).is_some()
    };
    if fits { Ok(()) } else { Err(declined("the disks cannot take their blocks")) }
}

impl ApplyContext<'_, '_> {
    /// Stores the contents of a new file, and lists the file for the janitor.
    pub fn start_waiting(&mut self, file: InodeId, contents: &Bytes, layout: pb::PlannedLayout) {
        let mut offset = 0;
        for part in contents.chunks(INLINE_BYTES_MAX as usize) {
            let span = pb::Span { offset, ..span::inline(contents.slice_ref(part), crc32fast::hash(part)) };
            offset += part.len() as u64;
            self.put_new(schema::span_key(file, offset - 1), &span);
        }
        let row = pb::WaitingRow { size: contents.len() as u32, layout: Some(layout) };
        self.put_new(schema::waiting_key(file), &row);
        self.change_meta().waiting_bytes += counted_bytes(offset);
    }

    pub fn waiting_row(&self, file: InodeId) -> Result<Option<pb::WaitingRow>, TableError> {
        if self.meta().waiting_bytes == 0 {
            return Ok(None);
        }
        schema::get(&*self.tx, &schema::waiting_key(file))
    }

    /// Deletes the contents of a file if they are waiting. The caller must give the file other spans, or
    /// delete it.
    pub fn drop_waiting(&mut self, file: InodeId) -> Result<(), TableError> {
        let Some(row) = self.waiting_row(file)? else { return Ok(()) };
        let spans = row.size.div_ceil(INLINE_BYTES_MAX) as usize;
        for (key, _) in self.tx.first_rows(schema::SPAN, file.0, spans)? {
            self.tx.delete(key)?;
        }
        let meta = self.change_meta();
        meta.waiting_bytes = meta.waiting_bytes.saturating_sub(counted_bytes(row.size.into()));
        self.tx.delete(schema::waiting_key(file))
    }
}

/// Returns the inline bytes of all spans of a file.
pub(crate) fn contents(view: &dyn Table, file: InodeId) -> Result<Bytes, TableError> {
    let mut contents = BytesMut::new();
    view.scan_spans(file, |_, value| {
        contents.extend_from_slice(&schema::decode::<pb::Span>(value.clone())?.inline);
        Ok(true)
    })?;
    Ok(contents.freeze())
}

pub(crate) fn list(view: &dyn Table, op: &pb::ListWaiting) -> Result<pb::ListWaitingReply, OpError> {
    let mut reply = pb::ListWaitingReply::default();
    let mut page_bytes = 0;
    let from = after(&schema::waiting_key(InodeId(op.after_file)));
    scan(view, &from, &prefix_end(&[schema::WAITING]), |key, value| {
        reply.more = page_bytes >= PAGE_BYTES;
        if reply.more {
            return Ok(false);
        }
        let Some(Key::Waiting(file)) = Key::parse(key) else {
            return Err(TableError("a key of the waiting files is invalid".to_owned()));
        };
        let row: pb::WaitingRow = schema::decode(value.clone())?;
        page_bytes += counted_bytes(row.size.into());
        reply.files.push(pb::WaitingFile {
            file: file.0,
            layout: row.layout,
            contents: contents(view, file)?,
        });
        Ok(true)
    })?;
    Ok(reply)
}
