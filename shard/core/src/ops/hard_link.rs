//! HardLink: gives a file on this shard another name ([`crate::links`]). MarkLink: records that a link's name
//! on another shard was created or removed.
//!
//! A link for a directory on another shard begins as a *stub*: a deleted entry in the file's hidden directory
//! (anchor), which the client then undeletes into the destination directory. The coordinator therefore needs
//! no new kind of transaction, and a client that exits halfway leaves only a deleted entry.

use eggs_machine::Table;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::names::{ANCHORED, stub};
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, Time, TransactionId, pb};

use crate::context::{Answer, ApplyContext, OpError, check_name, done};
use crate::edges::quoted;
use crate::publish::expect;
use crate::{areas, schema};

pub(crate) fn apply(context: &mut ApplyContext<'_, '_>, op: &pb::HardLink) -> Answer {
    let file = context.local(op.file)?;
    let to = InodeId(op.new_directory);
    if file.is_directory() {
        return Err(ShardError::IsDirectory.with(quoted(&op.name)).into());
    }
    if !to.is_directory() || to.is_anchor() {
        return Err(ShardError::NotDirectory.with(format_args!("inode {to}")).into());
    }
    check_name(&op.new_name)?;
    let mut replaced = None;
    if to.shard() == context.shard {
        let (_, new) = context.directory(to.0)?;
        // Check that the old and the new directory are in the same access areas. The coordinator makes this
        // check if the new directory is on another shard.
        let from = context.anchored(file)?.map_or(op.directory, |version| version.anchor);
        if let Some(old) = areas::of(&*context.tx, InodeId(from))? {
            areas::check_same(&old, &new.areas)?;
        }
        replaced = context.replaceable(to, &op.new_name, file, op.replace, TransactionId(0))?;
    }
    if replaced.as_ref().is_some_and(|replaced| replaced.target == file.0) {
        return Err(ShardError::Exists.with(quoted(&op.new_name)).into());
    }
    let (anchor, row) = match context.anchored(file)? {
        Some(version) => context.directory_or_anchor(version.anchor)?,
        None => first_link(context, file, op)?,
    };
    let mut row = pb::DirectoryRow { owner: to.0, ..row };
    let link = new_link(context, file, to, anchor, &mut row)?;
    context.put(schema::directory_key(anchor), &row)?;
    if to.shard() == context.shard {
        context.link(to, &op.new_name, link, replaced.as_ref(), None)?;
        let (to, row) = context.directory(to.0)?;
        context.touch(to, row)?;
    } else {
        let edge =
            pb::DeadEdgeRow { target: link.0, created_at: context.time.0, owned: true, ..Default::default() };
        context.put(schema::dead_key(anchor, stub(link).as_bytes(), context.time), &edge)?;
        context.tidy_anchor(anchor)?;
    }
    let replaced = replaced.map_or(0, |replaced| replaced.target);
    Ok(pb::write_result::Result::HardLink(pb::HardLinkReply { link: link.0, anchor: anchor.0, replaced }))
}

/// Moves a file into a new hidden directory (anchor), and points the file's existing name at a link inode.
/// The caller must write the anchor's row.
fn first_link(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    op: &pb::HardLink,
) -> Result<(InodeId, pb::DirectoryRow), OpError> {
    let (directory, mut directory_row) = context.directory(op.directory)?;
    let edge = context.free_edge(directory, &op.name, TransactionId(0))?;
    expect(file.0, Some(&edge), &op.name)?;
    context.check_unlocked(edge.version)?;
    let version: Option<pb::FileRow> = schema::get(&*context.tx, &schema::file_key(file))?;
    let version = version.ok_or_else(|| ShardError::NotFound.with(format_args!("inode {file}")))?;

    let anchor = context.new_inode(InodeType::Directory)?.for_links();
    // The hidden directory of a hard-linked file does not count towards the shard's load-balancing weight.
    context.count_gone(anchor);
    let mut row = pb::DirectoryRow {
        created_at: context.time.0,
        tally: context.new_tally(),
        areas: directory_row.areas.clone(),
        ..Default::default()
    };
    let link = new_link(context, file, directory, anchor, &mut row)?;
    context.put(schema::file_key(file), &pb::FileRow { anchor: anchor.0, ..version })?;
    let came_from = context.other_name(directory, &op.name);
    let went_to = context.other_name(anchor, ANCHORED);
    context.unlink(directory, &op.name, &edge, false, context.time, went_to)?;
    context.link(anchor, ANCHORED, file, None, came_from)?;
    context.link(directory, &op.name, link, None, None)?;
    // Programs see no change in this directory, so its times are not updated.
    if context.call_collector(directory, &mut directory_row)? {
        context.put(schema::directory_key(directory), &directory_row)?;
    }
    Ok((anchor, row))
}

/// Creates a link inode, and increments the count of named links in the row of the file's hidden directory
/// (anchor). The link has the type of `file`, so that a path walk stops at a symlink.
fn new_link(
    context: &mut ApplyContext<'_, '_>,
    file: InodeId,
    directory: InodeId,
    anchor: InodeId,
    row: &mut pb::DirectoryRow,
) -> Result<InodeId, OpError> {
    let links = row.links.checked_add(1).ok_or_else(|| ShardError::TooLarge.with("too many links"))?;
    let link = context.new_inode(file.kind().unwrap_or(InodeType::File))?.for_links();
    let now = context.time.0;
    (row.links, row.named_links, row.changed_at) = (links, row.named_links.saturating_add(1), now);
    let own = pb::FileRow {
        anchor: anchor.0,
        named: true,
        created_at: now,
        changed_at: now,
        // Record the link's directory now. The file's next writer needs the policies of all its names, and
        // cannot wait until the totals are propagated (JA-14).
        counted_in: if context.meta().level >= LEVEL_0_4_0 { directory.0 } else { 0 },
        areas: row.areas.clone(),
        ..Default::default()
    };
    context.put_new(schema::file_key(link), &own);
    context.put_new(schema::child_key(anchor, link), &pb::ChildRow::default());
    if row.named_links == 1 {
        context.changing(anchor)?;
    }
    Ok(link)
}

pub(crate) fn mark(context: &mut ApplyContext<'_, '_>, op: &pb::MarkLink) -> Answer {
    let link = context.local(op.link)?;
    let Some(row) = context.anchored(link)? else { return done() };
    context.mark_link(link, op.named, Time(op.at).min(context.time))?;
    let key = schema::dead_key(InodeId(row.anchor), stub(link).as_bytes(), Time(row.created_at));
    if let Some(value) = context.tx.get(&key)?.filter(|_| !op.named) {
        context.purge_stub((key.into(), value))?;
    }
    done()
}
