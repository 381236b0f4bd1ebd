//! Files that share data with source files (lenders) that may be outside an access area (AR-5, ADR 0077).
//!
//! A reader of a file can fetch all of its source files. An area therefore gives no access to the contents of
//! such a file until the janitor has checked it. The file's attributes are always accessible.

use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::shard_reply::Result as Reply;
use eggs_proto::pb::shard_request::Op;
use eggs_proto::{InodeId, ServiceError, ShardError, ShardId, pb};

use crate::context::{ApplyContext, OpError};
use crate::rights::Rights;
use crate::schema;

/// Maximum number of source files of shared data that one step of an access area check looks up per file. A
/// file with more is left to the janitor.
const LOOKED_UP_MAX: usize = 32;

impl ApplyContext<'_, '_> {
    /// Returns whether the feature level lets rows record references that reach outside an access area.
    pub fn checks_areas(&self) -> bool {
        self.meta().level >= LEVEL_0_4_0
    }

    /// Updates an unfinished file's list of the access areas that contain all of its source files (lenders).
    /// `is_first` means that none of the file's shared ranges has a source file yet.
    pub fn note_lender(&self, row: &mut pb::EdenRow, areas: &[u64], is_first: bool) {
        if is_first && self.checks_areas() {
            row.lenders_areas = areas.to_vec();
        }
        row.lenders_areas.retain(|area| areas.contains(area));
    }

    /// Returns the access areas of a new file that do not contain all of its source files (lenders). The
    /// writer may have chosen the source files before such an area existed.
    ///
    /// The writer's own areas are excluded, because it found the source files through files that were
    /// checked, or through other grants from which it could have copied the data anyway.
    pub fn areas_to_check(&self, areas: &[u64], written: &pb::EdenRow) -> Vec<u64> {
        if written.lenders.is_empty() || !self.checks_areas() {
            return Vec::new();
        }
        let grants = self.reach.as_ref().map_or(&[][..], |reach| &reach.grants[..]);
        let is_safe = |area: &u64| {
            written.lenders_areas.contains(area) || grants.iter().any(|grant| grant.area == *area)
        };
        areas.iter().copied().filter(|area| !is_safe(area)).collect()
    }

    /// Returns whether this shard can tell by itself that all source files (lenders) of a file are in an
    /// access area. An area check finds a purged source file only through the files that share its data, so
    /// the janitor must examine those files.
    pub fn has_lenders_in(&self, row: &pb::FileRow, area: u64) -> Result<bool, TableError> {
        if row.lenders.len() > LOOKED_UP_MAX {
            return Ok(false);
        }
        for &lender in &row.lenders {
            let found: Option<pb::FileRow> = schema::get(&*self.tx, &schema::file_key(InodeId(lender)))?;
            if found.is_none_or(|found| {
                !found.areas.contains(&area) || found.nameless && !found.lenders.is_empty()
            }) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Returns whether the caller has its role for a file only through access areas for which the file's shared
/// data has not been checked yet.
pub(crate) fn is_closed(view: &dyn Table, rights: Rights<'_>, file: InodeId) -> Result<bool, TableError> {
    let row: Option<pb::FileRow> = schema::get(view, &schema::file_key(file))?;
    let Some(row) = row.filter(|row| !row.unchecked_areas.is_empty()) else { return Ok(false) };
    let checked =
        row.areas.iter().copied().filter(|area| !row.unchecked_areas.contains(area)).collect::<Vec<_>>();
    Ok(rights.covers(&row.areas) && !rights.covers(&checked))
}

/// Refuses a reply that contains shared ranges of a file that is not yet checked for the caller's access
/// areas, because each range comes with a ticket to read its source file.
pub(crate) fn check_answer<'a, T: Table + ?Sized + 'a>(
    views: &dyn Fn(ShardId) -> Option<&'a T>,
    rights: Rights<'_>,
    op: &Op,
    reply: Reply,
) -> Result<Reply, OpError> {
    for file in files_with_pieces(op, &reply) {
        let Some(view) = views(file.shard()) else { continue };
        if is_closed(&ByRef(view), rights, file)? {
            return Err(refusal(&ByRef(view), rights, file)?.into());
        }
    }
    Ok(reply)
}

fn files_with_pieces(op: &Op, reply: &Reply) -> Vec<InodeId> {
    let version = |inode: u64, attributes: Option<&pb::Attributes>| {
        InodeId(attributes.and_then(|found| found.linked).map_or(inode, |linked| linked.version))
    };
    match (reply, op) {
        (Reply::Walk(walk), _) => std::iter::once(walk)
            .chain(walk.second.as_deref())
            .filter(|walk| walk.composed.is_some())
            .map(|walk| version(walk.inode, walk.attributes.as_ref()))
            .collect(),
        (Reply::OpenMany(many), _) => {
            let composed = many.inodes.iter().filter(|opened| opened.composed.is_some());
            composed
                .filter_map(|opened| opened.attributes.as_ref())
                .map(|found| InodeId(found.inode))
                .collect()
        }
        (Reply::GetPieces(_), Op::GetPieces(op)) => vec![InodeId(op.file)],
        _ => Vec::new(),
    }
}

/// Builds the error for a file whose shared data is not yet checked for an access area. If the file is on the
/// janitor's work list, it will be checked automatically, so the reader is told to wait.
fn refusal(view: &dyn Table, rights: Rights<'_>, file: InodeId) -> Result<pb::Error, TableError> {
    const WHY: &str = "shares contents with files that may be outside the granted directory";
    Ok(if view.get(&schema::mark_key(file))?.is_some() {
        let message = format!("resource busy: inode {file} {WHY}, and waits for the janitor");
        pb::Error { message, ..ShardError::Locked.bare() }
    } else {
        let message = format!("permission denied: inode {file} {WHY}, and the janitor has not rewritten it");
        pb::Error { message, ..rights.refusal() }
    })
}
