//! Recounts the entries of directories, and compares the results with their stored totals (tallies) (TO-1).

use bytes::Bytes;
use eggs_machine::TableError;
use eggs_proto::pb::Totals;
use eggs_proto::{InodeId, Message, pb};

use super::Checker;
use crate::schema::{self, ShardTable};
use crate::tally::{self, OwningEntry};

/// Maximum number of rows to recount. A recount reads a single state and blocks all shards of the host. For a
/// larger directory, only the children are checked.
const ROWS_MAX: usize = 1 << 15;

impl Checker<'_> {
    fn miscounted(&mut self, message: impl std::fmt::Display) {
        self.reply.findings.push(pb::Finding { invariant: "TO-1".to_owned(), message: message.to_string() });
    }

    pub(super) fn recount(&mut self, id: InodeId, row: &pb::DirectoryRow) -> Result<(), TableError> {
        let Some(tally) = &row.tally else { return Ok(()) };
        if tally.untold != self.exists(&schema::unpropagated_key(id))? {
            self.miscounted(format_args!(
                "directory {id} and its marker disagree on whether its totals have been propagated"
            ));
        }
        let stored = tally::sum(tally).countable();
        let mut counted = Totals { quotas: tally::quota(row).is_some().into(), ..Totals::default() };
        for tag in [schema::LIVING, schema::DEAD] {
            let rows = self.view.first_rows(tag, id.0, ROWS_MAX)?;
            // Count this work towards the limit that ends a page of the check.
            self.shared += rows.len() / 16;
            if rows.len() == ROWS_MAX {
                return Ok(());
            }
            for (_, value) in rows {
                // Rows that fail to decode are reported when the scan reaches them.
                let Some((owner, is_due)) = owner(id, tag, value) else { return Ok(()) };
                if owner.size.is_none() && is_due && tally.counting.is_none() && !id.is_anchor() {
                    self.miscounted(format_args!("{} is not counted in directory {id}", owner.target));
                }
                counted.add(&self.weight(owner)?);
            }
        }
        if counted.countable() != stored {
            self.miscounted(format_args!(
                "directory {id} contains {counted:?}, but its recorded totals are {stored:?}"
            ));
        }
        Ok(())
    }

    fn weight(&self, owner: OwningEntry<'_>) -> Result<Totals, TableError> {
        let OwningEntry { directory, target, is_dead, .. } = owner;
        let Some(size) = owner.size else { return Ok(Totals::default()) };
        if owner.has_child() {
            let row = self.try_get_row::<pb::ChildRow>(&schema::child_key(directory, target))?;
            let row = row.filter(|row| row.since <= owner.since && row.dead == is_dead);
            return Ok(row.map(|row| tally::weight(target, &row)).unwrap_or_default());
        }
        let file = self.try_get_row::<pb::FileRow>(&schema::file_key(target))?;
        Ok(Totals::of(target, file.map_or(size, |file| file.size)).as_entry(target, is_dead))
    }

    pub(super) fn child(
        &mut self,
        directory: InodeId,
        child: InodeId,
        value: Bytes,
    ) -> Result<(), TableError> {
        let what = format!("child {child} of {directory}");
        let Some(row) = self.decode::<pb::ChildRow>(&what, value) else { return Ok(()) };
        let is_awaited = row.version == 0 && !directory.is_anchor();
        if !self.exists(&schema::directory_key(directory))? {
            self.miscounted(format_args!("{what}: the directory does not exist"));
        } else if is_awaited && !self.exists(&schema::awaited_key(directory, child))? {
            self.miscounted(format_args!("{what} has no totals, but is not listed as pending"));
        }
        Ok(())
    }

    pub(super) fn unpropagated(&mut self, inode: InodeId) -> Result<(), TableError> {
        let key = if inode.is_directory() { schema::directory_key(inode) } else { schema::file_key(inode) };
        if !self.exists(&key)? {
            self.miscounted(format_args!(
                "{inode} is marked as having unpropagated totals, but does not exist"
            ));
        }
        Ok(())
    }

    pub(super) fn awaited(&mut self, directory: InodeId, child: InodeId) -> Result<(), TableError> {
        if self
            .try_get_row::<pb::ChildRow>(&schema::child_key(directory, child))?
            .is_none_or(|row| row.version != 0)
        {
            self.miscounted(format_args!(
                "the totals of {child} are listed as pending in {directory}, but are not pending"
            ));
        }
        Ok(())
    }
}

/// Decodes a current or deleted directory entry. Also returns whether the entry should be counted in the
/// directory's totals.
fn owner(directory: InodeId, tag: u8, value: Bytes) -> Option<(OwningEntry<'static>, bool)> {
    if tag == schema::LIVING {
        let row = pb::EdgeRow::decode(value).ok()?;
        return Some((OwningEntry::living(directory, &[], &row), row.transaction == 0));
    }
    let row = pb::DeadEdgeRow::decode(value).ok()?;
    Some((OwningEntry::dead(directory, &[], &row), row.owned))
}
