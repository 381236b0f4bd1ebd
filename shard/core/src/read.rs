//! Read-only requests for attributes, spans and pending files. Listings are in [`crate::list`], and path
//! walks in [`crate::walk`].

use eggs_machine::table::{after, prefix_end, scan};
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{MESSAGE_BYTES_MAX, PAGE_ENTRIES_MAX};
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, Message, ServiceError, ShardError, ShardId, Time, pb};

use crate::context::{OpError, local, next_inode, read_meta};
use crate::eden::{overdue, placed_blocks};
use crate::ops::expire_eden;
use crate::schema::{self, Key};
use crate::{check, links, past, pieces};

/// A page ends once its entries reach this many bytes, so that the reply still fits in a message including
/// the last entry.
pub(crate) const PAGE_BYTES: usize = MESSAGE_BYTES_MAX / 2;
/// Size limit for the spans returned along with a file's attributes. The first span is always included.
const FIRST_SPANS_BYTES: usize = 256 << 10;
/// Maximum number of unfinished files that one command expires.
const EXPIRE_PER_COMMAND: u32 = 256;

/// Calls a read's handler with the arguments that the table of operations lists for it.
macro_rules! answer {
    ($module:ident $function:ident (shard, view, op) $shard:ident $view:ident $op:ident) => {
        crate::$module::$function($shard, $view, $op)
    };
    ($module:ident $function:ident (view, op) $shard:ident $view:ident $op:ident) => {
        crate::$module::$function($view, $op)
    };
}

macro_rules! read {
    (
        {
            $($name:ident $text:literal $present:ident $asker:ident
                $module:ident::$function:ident $arguments:tt;)*
        }
        { $($other:ident $other_text:literal $other_present:ident $other_asker:ident;)* }
    ) => {
        /// Answers any read of a single shard except walks, garbage, logs and status. [`crate::list_due`]
        /// covers several shards.
        ///
        /// # Errors
        /// Fails only if the state cannot be read. All other errors are returned as replies.
        pub fn read<T: Table + ?Sized>(
            shard: ShardId,
            view: &T,
            op: &Op,
            _now: Time,
        ) -> Result<Reply, TableError> {
let view: &dyn Table = &ByRef(view);
            let reply = match op {
                $(Op::$name(op) => answer!($module $function $arguments shard view op).map(Reply::$name),)*
                $(Op::$other(_))|* => Err(ShardError::Malformed.with("not a read of one shard's rows").into()),
            };
            match reply {
                Ok(reply) => Ok(reply),
                Err(OpError::Refused(error)) => Ok(Reply::Error(error)),
                Err(OpError::Failed(error)) => Err(error),
            }
        }
    };
}

eggs_proto::shard_requests!(read);

fn check_rows(shard: ShardId, view: &dyn Table, op: &pb::Check) -> Result<pb::CheckReply, OpError> {
    Ok(check(shard, view, op)?)
}

/// Returns the command with which a leader expires files that are past their deadline. Returns `None` if
/// there is nothing to expire, so that an idle shard logs nothing.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn expiry<T: Table + ?Sized>(view: &T, now: Time) -> Result<Option<pb::ShardCommand>, TableError> {
    let view: &dyn Table = &ByRef(view);
    if !expirable(view, now)? {
        return Ok(None);
    }
    let expire = pb::write_op::Op::ExpireEden(pb::ExpireEden { limit: EXPIRE_PER_COMMAND });
    let op = Some(pb::WriteOp { op: Some(expire) });
    Ok(Some(pb::ShardCommand {
        ops: vec![pb::ChosenOp { op, ..Default::default() }],
        by: String::new(),
        reach: None,
        date: 0,
    }))
}

/// Returns whether an [`pb::ExpireEden`] is due.
///
/// This examines no more rows than the command does, because purged files stay in the table while a disk with
/// their blocks is offline, and there may be millions of them. If one command does not reach the end of the
/// table, several are needed for a full pass, and the next one is always due.
fn expirable(view: &dyn Table, now: Time) -> Result<bool, TableError> {
    if read_meta(view)?.expire_after != 0 {
        return Ok(true);
    }
    let rows = expire_eden::next_rows(view, 0)?;
    if rows.len() == expire_eden::ROWS_MAX {
        return Ok(true);
    }
    for (_, value) in rows {
        if overdue(&schema::decode(value)?, now) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn stat(shard: ShardId, view: &dyn Table, op: &pb::Stat) -> Result<pb::StatReply, OpError> {
    let inode = local(shard, op.inode)?;
    let attributes = attributes(view, inode, Time(op.at))?;
    let attributes = attributes.ok_or_else(|| ShardError::NotFound.with(format_args!("inode {inode}")))?;
    Ok(pb::StatReply { attributes: Some(attributes) })
}

/// Returns the attributes of an inode on the view's shard at instant `at` (0 means now). A removed directory
/// still has attributes, but a pending file does not.
pub(crate) fn attributes(
    view: &dyn Table,
    inode: InodeId,
    at: Time,
) -> Result<Option<pb::Attributes>, TableError> {
    let now = stored(view, inode, at)?;
    now.map_or(Ok(None), |now| links::attributes(view, past::at(view, now, at)?, at))
}

/// Returns the attributes stored in the inode's own row. `at` is only passed on to [`of_directory`].
pub(crate) fn stored(
    view: &dyn Table,
    inode: InodeId,
    at: Time,
) -> Result<Option<pb::Attributes>, TableError> {
    Ok(if inode.is_directory() {
        let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(inode))?;
        row.map(|row| of_directory(inode, row, at))
    } else {
        let row: Option<pb::FileRow> = schema::get(view, &schema::file_key(inode))?;
        row.map(|row| of_file(inode, row))
    })
}

/// Converts a directory row to attributes. The modification time is adjusted to `at`, because it has no
/// history rows. All other fields are current.
pub(crate) fn of_directory(inode: InodeId, row: pb::DirectoryRow, at: Time) -> pb::Attributes {
    pb::Attributes {
        inode: inode.0,
        size: 0,
        mtime: past::mtime_at(&row, at),
        atime: row.atime,
        mode: row.mode,
        uid: row.uid,
        gid: row.gid,
        crc: None,
        parent: Some(row.owner),
        xattrs: row.xattrs,
        policies: Some(row.policies.unwrap_or_default()),
        created_at: row.created_at,
        identity: 0,
        changed_at: row.changed_at,
        born_at: 0,
        held_until: 0,
        in_use_until: 0,
        written_until: 0,
        grows_from: 0,
        own_size: None,
        hole_bytes: 0,
        nameless: false,
        device: 0,
        linked: None,
        successor: row.successor,
        later: false,
        areas: row.areas,
        home: 0,
    }
}

fn of_file(inode: InodeId, row: pb::FileRow) -> pb::Attributes {
    pb::Attributes {
        inode: inode.0,
        size: row.size,
        mtime: row.mtime,
        atime: row.atime,
        mode: row.mode,
        uid: row.uid,
        gid: row.gid,
        crc: Some(row.crc),
        parent: None,
        xattrs: row.xattrs,
        policies: None,
        created_at: row.created_at,
        identity: row.identity,
        changed_at: row.changed_at,
        born_at: row.born_at,
        held_until: row.held_until,
        in_use_until: crate::ops::hold_files::in_use_until(&row.uses),
        written_until: crate::ops::hold_files::written_until(&row.uses),
        grows_from: row.grows_from,
        own_size: row.composition.map(|sums| sums.own_size),
        hole_bytes: row.hole_bytes,
        nameless: row.nameless,
        successor: 0,
        device: row.device,
        linked: (row.anchor != 0).then_some(pb::Linked { version: inode.0, anchor: row.anchor, names: 0 }),
        later: false,
        areas: row.areas,
        home: 0,
    }
}

/// Loads the row of a published file on the view's shard. The file may be nameless.
pub(crate) fn file_row(view: &dyn Table, file: InodeId) -> Result<pb::FileRow, OpError> {
    let row = schema::get(view, &schema::file_key(file))?;
    row.ok_or_else(|| ShardError::NotFound.with(format_args!("inode {file}")).into())
}

/// Returns whether an inode on the view's shard was purged. An inode that this replica has not created yet
/// does not count as purged.
pub(crate) fn is_gone(view: &dyn Table, inode: InodeId) -> Result<bool, TableError> {
    let key = if inode.is_directory() { schema::directory_key(inode) } else { schema::file_key(inode) };
    if let Some(row) = view.get(&key)? {
        return Ok(inode.is_file() && schema::decode::<pb::FileRow>(row)?.nameless);
    }
    let mut meta = read_meta(view)?;
    Ok(inode.kind().is_some_and(|kind| inode.counter() < *next_inode(&mut meta, kind)))
}

/// Builds the error for a read of history before `oldest`, the earliest instant that is still retained.
pub(crate) fn not_kept(what: impl std::fmt::Display, oldest: Time) -> pb::Error {
    let since = std::time::Duration::from_nanos(oldest.0);
    let what = format_args!("{what} can be read as of {:.3} s after 1970", since.as_secs_f64());
    pb::Error { oldest: oldest.0, ..ShardError::Collected.with(what) }
}

fn get_spans(shard: ShardId, view: &dyn Table, op: &pb::GetSpans) -> Result<pb::GetSpansReply, OpError> {
    let file = links::check_no_link(local(shard, op.file)?)?;
    if file.is_directory() {
        return Err(ShardError::IsDirectory.with(format_args!("inode {file}")).into());
    }
    let (own_size, pending) = match schema::get::<pb::FileRow, _>(view, &schema::file_key(file))? {
        Some(row) => (row.composition.map(|sums| sums.own_size), None),
        None if op.in_writing => (None, in_writing(view, file)?.pending),
        None => return Err(ShardError::NotFound.with(format_args!("inode {file}")).into()),
    };
    if own_size.is_some() && !op.knows_pieces {
        return Err(pieces::unsupported_by_client(file).into());
    }
    let limit = page_limit(op.limit);
    let (mut spans, mut more) = spans(view, file, op.offset, limit, PAGE_BYTES)?;
    if let Some(pending) = pending.filter(|_| !more) {
        more = spans.len() == limit;
        if !more {
            spans.push(pending);
        }
    }
    Ok(pb::GetSpansReply { spans, more, own_size })
}

/// Loads the row of a file that is being written and is meant to be published.
pub(crate) fn in_writing(view: &dyn Table, file: InodeId) -> Result<pb::EdenRow, OpError> {
    let row: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(file))?;
    let row = row.filter(|row| !row.expired && row.replacement.is_none());
    row.ok_or_else(|| ShardError::NotFound.with(format_args!("inode {file}")).into())
}

fn open_many(shard: ShardId, view: &dyn Table, op: &pb::OpenMany) -> Result<pb::OpenManyReply, OpError> {
    let mut reply = pb::OpenManyReply::default();
    let mut total = 0;
    for &inode in op.inodes.iter().take(PAGE_ENTRIES_MAX as usize) {
        let opened = match local(shard, inode).and_then(links::check_no_link) {
            Ok(inode) => open(view, inode)?,
            Err(error) => pb::Opened { error: Some(error), ..Default::default() },
        };
        total += opened.encoded_len();
        if total > PAGE_BYTES && !reply.inodes.is_empty() {
            break;
        }
        reply.inodes.push(opened);
    }
    Ok(reply)
}

fn open(view: &dyn Table, inode: InodeId) -> Result<pb::Opened, TableError> {
    let Some(attributes) = attributes(view, inode, Time::ZERO)? else {
        let error = ShardError::NotFound.with(format_args!("inode {inode}"));
        return Ok(pb::Opened { error: Some(error), ..Default::default() });
    };
    let contents = first_contents(view, &attributes)?;
    Ok(pb::Opened { attributes: Some(attributes), ..contents })
}

/// Returns the first spans and shared ranges of an inode. They are only a prefetch sent along with its
/// attributes, so the spans are limited to [`FIRST_SPANS_BYTES`].
pub(crate) fn first_contents(
    view: &dyn Table,
    attributes: &pb::Attributes,
) -> Result<pb::Opened, TableError> {
    let inode = InodeId(attributes.linked.map_or(attributes.inode, |linked| linked.version));
    let (spans, more) = match attributes.own_size.unwrap_or(attributes.size) {
        0 => (Vec::new(), false),
        _ => spans(view, inode, 0, PAGE_ENTRIES_MAX as usize, FIRST_SPANS_BYTES)?,
    };
    if attributes.own_size.is_none() {
        return Ok(pb::Opened { spans, all_spans: !more, ..Default::default() });
    }
    let composed = pb::Composed { spans, all_spans: !more, ..pieces::first(view, inode)? };
    Ok(pb::Opened { composed: Some(composed), ..Default::default() })
}

/// Returns the span that begins at `offset`.
pub(crate) fn span_at(view: &dyn Table, file: InodeId, offset: u64) -> Result<Option<pb::Span>, TableError> {
    let (spans, _) = spans(view, file, offset, 1, usize::MAX)?;
    Ok(spans.into_iter().next().filter(|span| span.offset == offset))
}

/// Returns spans starting with the one that contains `offset`, and whether there are more.
pub(crate) fn spans(
    view: &dyn Table,
    file: InodeId,
    offset: u64,
    limit: usize,
    bytes: usize,
) -> Result<(Vec<pb::Span>, bool), TableError> {
    let mut spans = Vec::new();
    let mut more = false;
    let mut total = 0;
    let end = prefix_end(&schema::id_key(schema::SPAN, file.0));
    scan(view, &schema::span_key(file, offset), &end, |_, value| {
        total += value.len();
        more = spans.len() == limit || (total > bytes && !spans.is_empty());
        if !more {
            spans.push(schema::decode(value.clone())?);
        }
        Ok(!more)
    })?;
    Ok((spans, more))
}

/// Returns the requested page size, capped at the maximum. A request for 0 gets the maximum.
pub(crate) fn page_limit(limit: u32) -> usize {
    match limit {
        0 => PAGE_ENTRIES_MAX as usize,
        limit => limit.min(PAGE_ENTRIES_MAX) as usize,
    }
}

fn list_eden(view: &dyn Table, op: &pb::ListEden) -> Result<pb::ListEdenReply, OpError> {
    let limit = page_limit(op.limit);
    let mut files = Vec::new();
    let mut more = false;
    let mut total = 0;
    let from = after(&schema::eden_key(InodeId(op.after_file)));
    scan(view, &from, &prefix_end(&[schema::EDEN]), |key, value| {
        more = files.len() == limit || total > PAGE_BYTES;
        if more {
            return Ok(false);
        }
        let Some(Key::Eden(file)) = Key::parse(key) else {
            return Err(TableError("a key in the table of unfinished files is invalid".to_owned()));
        };
        let row: pb::EdenRow = schema::decode(value.clone())?;
        // Skip reserved placements, which users do not regard as unfinished files.
        if row.reserved.is_some() {
            return Ok(true);
        }
        let entry = pb::EdenFile {
            file: file.0,
            deadline: row.deadline,
            note: row.note,
            size: row.size,
            expired: row.expired,
        };
        total += entry.encoded_len();
        files.push(entry);
        Ok(true)
    })?;
    Ok(pb::ListEdenReply { files, more })
}

/// Returns the state of a pending file, to its writer only. The certificates are added when the reply is
/// sent.
fn stat_eden(shard: ShardId, view: &dyn Table, op: &pb::StatEden) -> Result<pb::StatEdenReply, OpError> {
    let file = local(shard, op.file)?;
    let row: Option<pb::EdenRow> = schema::get(view, &schema::eden_key(file))?;
    let row = row.filter(|row| op.cookie != 0 && row.cookie == op.cookie && row.replacement.is_none());
    let row = row.ok_or_else(|| ShardError::NotWriter.with(format_args!("file {file}")))?;
    if row.expired {
        return Err(ShardError::Expired.with(format_args!("file {file}")).into());
    }
    let blocks = row.pending.as_ref().and_then(|span| span.blocks.as_ref());
    let blocks = blocks.map_or_else(Vec::new, |blocks| placed_blocks(blocks, 0..blocks.blocks.len()));
    Ok(pb::StatEdenReply { size: row.size, crc: row.crc, pending: row.pending, blocks })
}
