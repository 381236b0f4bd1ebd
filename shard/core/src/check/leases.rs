//! Checks the rows of leases, locks and keys (LE-3, LE-4).

use bytes::Bytes;
use eggs_machine::TableError;
use eggs_machine::table::{prefix_end, scan};
use eggs_proto::{InodeId, Message, pb};

use super::Checker;
use crate::leases::locks::{claims, leases};
use crate::schema::{self, LockedFile, ShardTable};

impl Checker<'_> {
    fn require(&mut self, holds: bool, invariant: &str, message: impl std::fmt::Display) {
        if !holds {
            self.reply
                .findings
                .push(pb::Finding { invariant: invariant.to_owned(), message: message.to_string() });
        }
    }

    fn sum_of(&self, prefix: &[u8], count: impl Fn(&Bytes) -> u32) -> Result<u32, TableError> {
        let mut sum = 0;
        scan(self.view, prefix, &prefix_end(prefix), |_, value| {
            sum += count(value);
            Ok(true)
        })?;
        Ok(sum)
    }

    pub(super) fn lease_counts(&mut self) -> Result<(), TableError> {
        let of_file = |value: &Bytes| pb::LocksRow::decode(value.clone()).map_or(0, |row| claims(&row));
        let is_reader =
            |value: &Bytes| pb::LeaseRow::decode(value.clone()).is_ok_and(|row| row.reader_token != 0);
        let readers = self.sum_of(&[schema::LEASE], |value| is_reader(value).into())?;
        for (what, counted, found) in [
            ("leases", self.meta.leases, self.sum_of(&[schema::LEASE], |value| (!is_reader(value)).into())?),
            ("leases of readers", self.meta.reader_leases, readers),
            ("locks", self.meta.claims, self.sum_of(&[schema::LOCKS], of_file)?),
            ("keys", self.meta.keys, self.sum_of(&[schema::NAMED], |_| 1)?),
        ] {
            self.require(
                counted == found,
                "LE-4",
                format_args!("there are {found} {what}, but the recorded count is {counted}"),
            );
        }
        Ok(())
    }

    pub(super) fn lease(&mut self, id: u64, value: Bytes) -> Result<(), TableError> {
        let what = format!("lease {id}");
        let Some(row) = self.decode::<pb::LeaseRow>(&what, value) else { return Ok(()) };
        self.instant(&what, id.max(row.noticed_at));
        let files = self.sum_of(&schema::id_key(schema::CLAIMED, id), |_| 1)?;
        self.require(
            files == row.files,
            "LE-4",
            format_args!("{what} has {files} files, but the recorded count is {}", row.files),
        );
        let key = self.try_get_row::<pb::KeyRow>(&schema::named_key(InodeId(row.directory), &row.name))?;
        let has_key = key.is_some_and(|key| (key.number, key.lifetime_ms) == (id, row.lifetime_ms));
        self.require(row.directory == 0 || has_key, "LE-4", format_args!("the key of {what} is missing"));
        Ok(())
    }

    pub(super) fn claimed(&mut self, lease: u64, file: LockedFile, value: Bytes) -> Result<(), TableError> {
        let what = format!("file {} of lease {lease}", InodeId(file.identity));
        self.decode::<pb::ChangedRow>(&what, value);
        let row = self.try_get_row::<pb::LocksRow>(&schema::locks_key(file))?.unwrap_or_default();
        let is_claimed = row.held.iter().chain(&row.queue).any(|claim| claim.lease == lease);
        self.require(is_claimed, "LE-4", format_args!("{what} has no lock from that lease"));
        Ok(())
    }

    pub(super) fn file_locks(&mut self, file: LockedFile, value: Bytes) -> Result<(), TableError> {
        let what = format!("the locks of {}", InodeId(file.identity));
        let Some(row) = self.decode::<pb::LocksRow>(&what, value) else { return Ok(()) };
        for lease in leases(&row) {
            let lives =
                self.exists(&schema::lease_key(lease))? && self.exists(&schema::claimed_key(lease, file))?;
            self.require(lives, "LE-4", format_args!("{what} are not listed by lease {lease}"));
        }
        let held: Vec<pb::LockRange> = row.held.iter().map(|held| held.range.unwrap_or_default()).collect();
        let conflict = (0..held.len()).any(|at| held[..at].iter().any(|other| other.conflicts(held[at])));
        self.require(!conflict, "LE-3", format_args!("{what} conflict"));
        self.require(
            held.is_sorted_by_key(|range| range.first),
            "LE-4",
            format_args!("{what} are not in order"),
        );
        Ok(())
    }

    pub(super) fn named(&mut self, directory: InodeId, name: &[u8], value: Bytes) -> Result<(), TableError> {
        let what = format!("key {} of directory {directory}", name.escape_ascii());
        let Some(row) = self.decode::<pb::KeyRow>(&what, value) else { return Ok(()) };
        let version =
            self.try_get_row::<pb::ChangedRow>(&schema::keys_version_key(directory))?.unwrap_or_default();
        self.require(
            row.number <= version.changed_at,
            "LE-4",
            format_args!("{what} is newer than the last change"),
        );
        let lives = row.lifetime_ms == 0 || self.exists(&schema::lease_key(row.number))?;
        self.require(lives, "LE-4", format_args!("{what} still exists, but its lease does not"));
        Ok(())
    }

    pub(super) fn keys_version(&mut self, directory: InodeId, value: Bytes) -> Result<(), TableError> {
        let what = format!("the version of the keys of {directory}");
        let row = self.decode::<pb::ChangedRow>(&what, value).unwrap_or_default();
        self.instant(&what, row.changed_at);
        let is_needed = self.exists(&schema::directory_key(directory))?
            && self.view.has_rows(schema::NAMED, directory.0)?;
        self.require(is_needed, "LE-4", format_args!("{what} has no directory or no keys"));
        Ok(())
    }
}
