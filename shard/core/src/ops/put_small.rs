//! PutSmall: creates, fills and links a small file or a symlink in one step, or makes a pipe, socket, device
//! or placeholder.

use eggs_proto::limits::{INLINE_BYTES_MAX, PATH_BYTES_MAX};
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, SpecialFile, TransactionId, pb};

use crate::context::{Answer, ApplyContext};
use crate::publish::expect;
use crate::{schema, span, versions, waiting, xattrs};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: pb::PutSmall) -> Answer {
    context.check_fence(op.not_after)?;
    let kind = check_contents(&op)?;
    if let Some(layout) = op.moves_to {
        waiting::check(context.meta(), &op, layout)?;
    }
    let (directory, directory_row, name) =
        context.destination((op.directory, &op.name), op.expected, op.more.as_ref())?;
    // The replacement rules depend only on the inode type, so any id of that type will do.
    let some_file = InodeId::new(kind, context.shard, 0);
    if directory.is_anchor() && op.special_file != 0 {
        return Err(ShardError::Malformed.with("a special file as a version").into());
    }
    let old = context.replaceable(directory, &name, some_file, op.replace, TransactionId(0))?;
    expect(op.expected, old.as_ref(), &name)?;
    let is_scratch = context.is_scratch(op.more.as_ref(), old.as_ref());
    let is_object = some_file.is_file() && op.special_file == 0 && !is_scratch && !op.placeholder;
    let edge = versions::new_edge(op.new_version, directory, is_object)?;
    let more = xattrs::of_new(op.more.unwrap_or_default())?;
    let special = SpecialFile::from_number(op.special_file);
    let mut written = pb::EdenRow::default();
    let pieces = context.accept_pieces(some_file, &mut written, op.bytes.len() as u64, op.pieces.as_ref())?;
    let file = context.new_inode(kind)?;
    let file = special.map_or(file, |special| file.of_special_file(special));
    let attributes = op.attributes.unwrap_or_default();
    let crc = crc32fast::hash(&op.bytes);
    let sums = (op.bytes.len() as u64, crc);
    let place = (file, directory, &directory_row.areas[..]);
    let mut row = context.published(place, context.time.0, sums, attributes, more, old.as_ref())?;
    row.lock = edge.version;
    if special.is_some_and(SpecialFile::is_device) {
        row.device = op.device;
    }
    context.add_pieces(file, &pieces)?;
    context.publish_pieces(file, &mut row, written, (directory, &name))?;
    if op.appends && file.is_file() {
        context.grow(InodeId(op.expected), &mut row)?;
    }
    context.put_new(schema::file_key(file), &row);
    if let Some(layout) = op.moves_to {
        context.start_waiting(file, &op.bytes, layout);
    } else if !op.bytes.is_empty() {
        context.put_new(schema::span_key(file, sums.0 - 1), &span::inline(op.bytes, crc));
    }
    // Do not replace a real file with a placeholder: a name that passes from one file to the next must not be
    // missing from history in between.
    let placeholder = is_scratch || (op.placeholder && old.as_ref().is_none_or(|old| old.placeholder));
    let edge = pb::EdgeRow { target: file.0, placeholder, size: Some(row.size), ..edge };
    let reply = context.link_as(directory, &name, edge, old.as_ref())?;
    context.touch_for((directory, directory_row), &row, old.as_ref())?;
    Ok(reply)
}

fn check_contents(op: &pb::PutSmall) -> Result<InodeType, pb::Error> {
    if op.placeholder && (op.special_file != 0 || !op.bytes.is_empty()) {
        return Err(ShardError::Malformed.with("a placeholder that is not an empty file"));
    }
    if op.pieces.is_some() && (op.placeholder || op.symlink || op.special_file != 0) {
        return Err(ShardError::Malformed.with("pieces in what is not a regular file"));
    }
    if op.special_file != 0 {
        let is_known = SpecialFile::from_number(op.special_file).is_some();
        return if is_known && !op.symlink && op.bytes.is_empty() {
            Ok(InodeType::File)
        } else {
            Err(ShardError::Malformed.with("a special file of an unknown type, or with contents"))
        };
    }
    if !op.symlink {
        if op.bytes.len() > INLINE_BYTES_MAX as usize && op.moves_to.is_none() {
            return Err(ShardError::TooLarge.with(format_args!("{} bytes in one request", op.bytes.len())));
        }
        return Ok(InodeType::File);
    }
    if op.bytes.len() >= PATH_BYTES_MAX {
        return Err(ShardError::NameTooLong.with("target of a symlink"));
    }
    if op.bytes.is_empty() || op.bytes.contains(&0) {
        return Err(ShardError::Malformed.with("target of a symlink"));
    }
    Ok(InodeType::Symlink)
}
