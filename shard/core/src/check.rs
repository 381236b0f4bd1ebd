//! Shard fsck: checks the invariants LN-1 to LN-3, SH-1 to SH-10, SH-19, SH-20, SH-22 to SH-24, SH-28, SH-29,
//! SH-35 and TO-1, row by row.
//!
//! Each row is checked on its own and against the rows it refers to, using a single view of the state. The
//! pages of a check can therefore run seconds apart on a shard that is serving requests.

mod leases;
mod links;
mod loans;
mod name_index;
mod shapes;
mod totals;
mod versions;
mod waiting;

use std::collections::BTreeMap;

use bytes::Bytes;
use eggs_machine::table::{after, scan};
use eggs_machine::{ByRef, Table, TableError, group};
use eggs_proto::limits::{CLASS_EMPTY, CLASS_INLINE, LEVEL_PLACEHOLDERS, PAST_ATTRIBUTES_MAX};
use eggs_proto::{BlockServiceId, InodeId, Message, ShardId, Time, TransactionId, names, pb};

use crate::context::{next_inode, read_meta};
use crate::horizon::is_deferred;
use crate::schema::{self, Key, ShardTable, Step};
use crate::shapes::is_counted;
use crate::{block_index, pieces, span};

/// Default number of rows per page.
const ROWS: u32 = 4096;
const ROWS_MAX: u32 = 1 << 16;
/// Maximum number of findings per page. A badly damaged shard does not need a complete list.
const FINDINGS_MAX: usize = 1000;

/// Checks one page of rows, starting after `op.cursor`. The reply's cursor is empty after the last page.
///
/// # Errors
/// Fails if the state cannot be read. An invalid row is reported as a finding, not as an error.
pub fn check<T: Table + ?Sized>(
    shard: ShardId,
    view: &T,
    op: &pb::Check,
) -> Result<pb::CheckReply, TableError> {
    let view: &dyn Table = &ByRef(view);
    let limit = if op.limit_rows == 0 { ROWS } else { op.limit_rows.min(ROWS_MAX) } as usize;
    let first = [eggs_machine::table::RESERVED + 1];
    let from = if op.cursor.is_empty() { first.to_vec() } else { after(&op.cursor).max(first.to_vec()) };
    let mut checker = Checker::new(shard, view)?;
    if op.cursor.is_empty() {
        checker.counters();
        checker.lease_counts()?;
        checker.waiting_bytes()?;
    }
    let mut left = limit;
    let mut cursor = None;
    scan(view, &from, &[], |key, value| {
        checker.reply.rows += 1;
        checker.row(key, value.clone())?;
        left -= 1;
        let full =
            left == 0 || checker.reply.findings.len() >= FINDINGS_MAX || checker.shared >= loans::PAGE_MAX;
        if full {
            cursor = Some(key.clone());
        }
        Ok(!full)
    })?;
    checker.reply.cursor = cursor.unwrap_or_default();
    checker.reply.loans_unsure_since = checker.meta.loans_unsure_since;
    Ok(checker.reply)
}

struct Checker<'a> {
    shard: ShardId,
    view: &'a dyn Table,
    meta: pb::ShardMetaRow,
    domains: pb::DiskDomains,
    /// Time of the last applied command, or `None` if nothing was applied through a group.
    clock: Option<Time>,
    /// Number of shared ranges (pieces) and references to source files (loans) examined in this page.
    shared: usize,
    reply: pb::CheckReply,
}

/// The blocks that a span is expected to have.
#[derive(Debug, Clone, Copy)]
enum ExpectedBlocks {
    All,
    /// The blocks of an expired file that have not been erased yet.
    Some,
    /// Copies of the given number of blocks.
    Copies(usize),
}

/// A file's size and CRC as recorded in its own row.
struct FileSums {
    size: u64,
    crc: u32,
}

impl<'a> Checker<'a> {
    fn new(shard: ShardId, view: &'a dyn Table) -> Result<Self, TableError> {
        let clock = Some(group::clock(view)?).filter(|clock| !clock.is_unset());
        // A damaged shard metadata row (M) is reported when the scan reaches it.
        let meta = read_meta(view).unwrap_or(pb::ShardMetaRow {
            next_directory: u64::MAX,
            next_file: u64::MAX,
            next_symlink: u64::MAX,
            next_block: u64::MAX,
            ..Default::default()
        });
        let domains = view.get(schema::DOMAINS_KEY)?.and_then(|row| pb::DiskDomains::decode(row).ok());
        Ok(Checker {
            shard,
            view,
            meta,
            domains: domains.unwrap_or_default(),
            clock,
            shared: 0,
            reply: pb::CheckReply::default(),
        })
    }

    fn find(&mut self, number: u32, message: impl std::fmt::Display) {
        let invariant = format!("SH-{number}");
        let message = message.to_string();
        self.reply.findings.push(pb::Finding { invariant, message });
    }

    /// Decodes a value, or reports an SH-1 finding if decoding fails.
    fn decode<R: Message>(&mut self, what: impl std::fmt::Display, value: Bytes) -> Option<R> {
        match R::decode(value) {
            Ok(row) => Some(row),
            Err(error) => {
                self.find(1, format_args!("{what}: {error}"));
                None
            }
        }
    }

    /// Returns another row if it exists and decodes. Decoding errors are reported when that row itself is
    /// checked.
    fn try_get_row<R: Message>(&self, key: &[u8]) -> Result<Option<R>, TableError> {
        Ok(self.view.get(key)?.and_then(|value| R::decode(value).ok()))
    }

    fn exists(&self, key: &[u8]) -> Result<bool, TableError> {
        Ok(self.view.get(key)?.is_some())
    }

    fn row(&mut self, key: &Bytes, value: Bytes) -> Result<(), TableError> {
        match Key::parse(key) {
            Some(Key::Directory(id)) => self.directory(id, value)?,
            Some(Key::Living(directory, name)) => self.living(directory, name, value)?,
            Some(Key::Dead(directory, name, died_at)) => self.dead(directory, name, died_at, value)?,
            Some(Key::Birth(directory, at, name)) => self.birth(directory, at, name)?,
            Some(Key::Death(directory, at, name)) => self.death(directory, at, name)?,
            Some(Key::File(id)) => self.file(id, value)?,
            Some(Key::Span(file, last)) => self.span(file, last, value)?,
            Some(Key::Pieces(file, last)) => self.pieces_row(file, last, value)?,
            Some(Key::Loan(lender, borrower)) => self.loan(lender, borrower)?,
            Some(Key::Mark(file)) => self.mark(file, value)?,
            Some(Key::Waiting(file)) => self.waiting_file(file, value)?,
            Some(Key::Eden(id)) => self.eden(id, value)?,
            Some(Key::PastAttributes(inode, until)) => self.past_attributes(inode, until, value)?,
            Some(Key::Archived(inode, until)) => {
                let what = self.archived(inode, until)?;
                self.decode::<pb::PastAttributesRow>(&what, value);
            }
            Some(Key::ArchivedXattrs(inode, until)) => {
                let what = self.archived(inode, until)?;
                self.decode::<pb::ArchivedXattrsRow>(&what, value);
            }
            Some(Key::ArchiveVisit(_, inode, until)) => drop(self.archived(inode, until)?),
            Some(Key::Blocks(service, file)) => self.blocks(service, file, value)?,
            Some(Key::Count(subject)) => self.count(&subject, value)?,
            Some(Key::Listed(subject, file)) => self.listed(&subject, file, value)?,
            Some(Key::Domains) => {
                self.decode::<pb::DiskDomains>("W", value);
            }
            Some(Key::Visit(at, directory)) => self.visit(at, directory)?,
            Some(Key::Kept(directory)) => self.kept(directory, value)?,
            Some(Key::Policy(directory)) => {
                let row = self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(directory))?;
                if row.is_none_or(|row| row.policies.is_none()) {
                    self.find(
                        24,
                        format_args!("directory {directory} is in the policy index, but has no policy"),
                    );
                }
            }
            Some(Key::Child(directory, child)) => self.child(directory, child, value)?,
            Some(Key::Untold(inode)) => self.unpropagated(inode)?,
            Some(Key::Awaited(directory, child)) => self.awaited(directory, child)?,
            Some(Key::Transaction(transaction, step)) => self.transaction(transaction, step, value),
            Some(Key::Lease(id)) => self.lease(id, value)?,
            Some(Key::Locks(file)) => self.file_locks(file, value)?,
            Some(Key::Claimed(lease, file)) => self.claimed(lease, file, value)?,
            Some(Key::Named(directory, name)) => self.named(directory, name, value)?,
            Some(Key::KeysVersion(directory)) => self.keys_version(directory, value)?,
            Some(Key::Meta) => {
                self.decode::<pb::ShardMetaRow>("M", value);
            }
            None => self.find(1, format_args!("key {}", key.escape_ascii())),
        }
        Ok(())
    }

    fn counters(&mut self) {
        let meta = &self.meta;
        let least = meta.next_directory.min(meta.next_file).min(meta.next_symlink).min(meta.next_block);
        if least == 0 {
            self.find(9, "a counter is 0");
        }
    }

    /// Checks that an inode with a row on this shard belongs to the shard, and that its id has been allocated
    /// (SH-9).
    fn inode(&mut self, id: InodeId) {
        if id.shard() != self.shard {
            return self.find(9, format_args!("inode {id} belongs to shard {}", id.shard()));
        }
        let next = id.kind().map_or(0, |kind| *next_inode(&mut self.meta, kind));
        if id.counter() >= next {
            self.find(9, format_args!("inode {id} is not below the inode counter {next}"));
        }
    }

    /// Checks that a timestamp is not later than the shard's clock (SH-9).
    fn instant(&mut self, what: impl std::fmt::Display, time: u64) {
        if self.clock.is_some_and(|clock| time > clock.0) {
            self.find(9, format_args!("{what} has timestamp {time}, later than the shard's clock"));
        }
    }

    fn directory(&mut self, id: InodeId, value: Bytes) -> Result<(), TableError> {
        self.reply.directories += u64::from(!id.is_anchor());
        let Some(row) = self.decode::<pb::DirectoryRow>(format_args!("directory {id}"), value) else {
            return Ok(());
        };
        if !id.is_directory() {
            self.find(1, format_args!("directory {id} has the id of a file"));
            return Ok(());
        }
        if id.is_anchor() {
            self.anchor(id, &row)?;
        } else if row.owner == 0 {
            self.reply.removed_directories += 1;
        } else {
            self.reply.living_directories.push(id.0);
        }
        self.inode(id);
        self.recount(id, &row)?;
        if row.visit != 0 && !self.exists(&schema::visit_key(Time(row.visit), id))? {
            self.find(
                22,
                format_args!("the scheduled collection of directory {id} is missing from the index"),
            );
        }
        if row.policies.is_some() && is_counted(&self.meta, id) && !self.exists(&schema::policy_key(id))? {
            self.find(24, format_args!("the policy of directory {id} is missing from the policy index"));
        }
        let removed_until = row.removed_until.max(row.whole_since);
        for instant in [row.created_at, row.changed_at, removed_until, row.mtime_set_at] {
            self.instant(format_args!("directory {id}"), instant);
        }
        if (id == InodeId::ROOT) != (row.owner == id.0) {
            self.find(4, format_args!("directory {id} has the owner {}", InodeId(row.owner)));
        }
        let steps = [Step::LockDirectory, Step::ReviveDirectory];
        let lock = pb::HeldLock { transaction: row.transaction, directory: id.0, ..Default::default() };
        self.lock(lock, &steps, &format_args!("directory {id}"))?;
        if row.owner != 0 && !InodeId(row.owner).is_directory() {
            let owner = InodeId(row.owner);
            self.find(4, format_args!("directory {id} has the owner {owner}, which is not a directory"));
        }
        Ok(())
    }

    /// Checks that the shard remembers the transaction step that took a lock (SH-10). The coordinator checks
    /// separately that it also knows the transaction.
    fn lock(
        &mut self,
        lock: pb::HeldLock,
        steps: &[Step],
        what: &dyn std::fmt::Display,
    ) -> Result<(), TableError> {
        let transaction = lock.transaction;
        if transaction == 0 {
            return Ok(());
        }
        let mut remembered = false;
        for &step in steps {
            remembered |= self.has_completed_step(transaction, step)?;
        }
        if !remembered {
            self.find(10, format_args!("{what} is locked by the unknown transaction {transaction}"));
        }
        self.reply.locks.push(lock);
        Ok(())
    }

    /// Returns whether the given step of the transaction completed.
    fn has_completed_step(&self, transaction: u64, step: Step) -> Result<bool, TableError> {
        let key = schema::transaction_key(TransactionId(transaction), step);
        let row = self.try_get_row::<pb::TransactionRow>(&key)?;
        let outcome = row.and_then(|row| row.outcome).and_then(|outcome| outcome.result);
        Ok(matches!(outcome, Some(pb::write_result::Result::Done(_))))
    }

    fn name(&mut self, directory: InodeId, name: &[u8]) {
        if names::validate(name).is_err() {
            self.find(1, format_args!("'{}' in {directory} is not a valid name", name.escape_ascii()));
        }
    }

    /// Checks the target inode of a directory entry (SH-3). Current (`living`) entries must not point to a
    /// file that is still being written.
    fn target(&mut self, what: &dyn std::fmt::Display, target: InodeId) -> Result<(), TableError> {
        if target.is_null() || target.kind().is_none() {
            self.find(3, format_args!("{what} points to {target}, which is not an inode"));
            return Ok(());
        }
        if target.shard() != self.shard {
            return Ok(());
        }
        let key =
            if target.is_directory() { schema::directory_key(target) } else { schema::file_key(target) };
        match self.view.get(&key)? {
            None => self.find(3, format_args!("{what} points to {target}, which does not exist")),
            Some(row)
                if target.is_file() && pb::FileRow::decode(row.clone()).is_ok_and(|row| row.nameless) =>
            {
                self.find(3, format_args!("{what} points to {target}, which is purged"));
            }
            Some(_) => {}
        }
        Ok(())
    }

    fn living(&mut self, directory: InodeId, name: &[u8], value: Bytes) -> Result<(), TableError> {
        let what = format!("'{}' in {directory}", name.escape_ascii());
        let Some(row) = self.decode::<pb::EdgeRow>(&what, value) else { return Ok(()) };
        self.name(directory, name);
        self.instant(&what, row.created_at);
        self.has_birth(directory, Time(row.created_at), name)?;
        match self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(directory))? {
            None => self.find(2, format_args!("{what}: the directory does not exist")),
            Some(parent) if parent.owner == 0 => {
                self.find(4, format_args!("{what} is a live entry in a removed directory"));
            }
            Some(_) => {}
        }
        // Skip entries locked by a transaction: the target may have moved elsewhere since, and then been
        // deleted and purged.
        if row.transaction == 0 {
            self.target(&what, InodeId(row.target))?;
        }
        self.living_version(&what, &row);
        if row.placeholder && row.transaction == 0 {
            let file = self.try_get_row::<pb::FileRow>(&schema::file_key(InodeId(row.target)))?;
            if row.thinned || file.is_none() {
                self.find(
                    23,
                    format_args!(
                        "{what} is a placeholder, but is marked as thinned or has no file on this shard"
                    ),
                );
            }
        }
        let transaction = row.transaction;
        let name = Bytes::copy_from_slice(name);
        let lock = pb::HeldLock { transaction, directory: directory.0, name, died_at: 0 };
        self.lock(lock, &[Step::LockEdge], &what)
    }

    fn dead(
        &mut self,
        directory: InodeId,
        name: &[u8],
        died_at: Time,
        value: Bytes,
    ) -> Result<(), TableError> {
        let what = format!("'{}' in {directory}, deleted at {}", name.escape_ascii(), died_at.0);
        let Some(row) = self.decode::<pb::DeadEdgeRow>(&what, value) else { return Ok(()) };
        self.name(directory, name);
        self.instant(&what, died_at.0);
        self.has_death(directory, died_at, name)?;
        if !self.exists(&schema::directory_key(directory))? {
            self.find(2, format_args!("{what}: the directory does not exist"));
        }
        // The target of an entry that does not own it, or that is locked, may have been purged since.
        if row.owned && row.transaction == 0 {
            self.target(&what, InodeId(row.target))?;
        }
        let lock = pb::HeldLock {
            transaction: row.transaction,
            directory: directory.0,
            name: Bytes::copy_from_slice(name),
            died_at: died_at.0,
        };
        self.lock(lock, &[Step::LockDeadEdge], &what)?;
        self.dead_version(&what, &row, died_at)?;
        let may_be_empty = self.meta.level >= LEVEL_PLACEHOLDERS;
        if row.created_at > died_at.0 || row.created_at == died_at.0 && !may_be_empty {
            self.find(5, format_args!("{what}, was created at {}", row.created_at));
        }
        // The next entry with this name must not have been created before this one was deleted.
        let from = after(&schema::dead_key(directory, name, died_at));
        let next = self.view.page(&from, &schema::dead_name_end(directory, name), 1)?.into_iter().next();
        let next = match next {
            Some((_, value)) => pb::DeadEdgeRow::decode(value).ok().map(|next| next.created_at),
            None => {
                let living = self.try_get_row::<pb::EdgeRow>(&schema::living_key(directory, name))?;
                living.map(|living| living.created_at)
            }
        };
        if next.is_some_and(|created_at| created_at < died_at.0) {
            self.find(5, format_args!("{what}, overlaps with the next version"));
        }
        Ok(())
    }

    fn file(&mut self, id: InodeId, value: Bytes) -> Result<(), TableError> {
        self.reply.files += 1;
        let Some(row) = self.decode::<pb::FileRow>(format_args!("file {id}"), value) else { return Ok(()) };
        if id.is_directory() || id.kind().is_none() {
            self.find(1, format_args!("file {id} does not have a file id"));
        }
        self.inode(id);
        self.instant(format_args!("file {id}"), row.created_at.max(row.changed_at));
        if self.exists(&schema::eden_key(id))? {
            self.find(6, format_args!("file {id} is both published and pending"));
        }
        self.link(id, &row)?;
        if id.special_file().is_some() && row.size > 0 {
            self.find(7, format_args!("special file {id} has contents"));
        }
        self.shapes(id)?;
        self.file_loans(id, &row)?;
        let (size, crc) = pieces::own_sums(&row);
        self.contents(id, Some(&FileSums { size, crc }))
    }

    fn eden(&mut self, id: InodeId, value: Bytes) -> Result<(), TableError> {
        let what = format!("pending file {id}");
        let Some(row) = self.decode::<pb::EdenRow>(&what, value) else { return Ok(()) };
        if !(id.is_file() || is_deferred(id) && row.expired_at != 0) {
            self.find(1, format_args!("{what} does not have a file id"));
        }
        self.inode(id);
        self.instant(&what, row.created_at.max(row.expired_at));
        if row.expired_at != 0 && !row.expired {
            self.find(1, format_args!("{what} has both a writer and an expiry time"));
        }
        if row.cookie == 0 {
            self.find(6, format_args!("{what} has no cookie"));
        }
        self.eden_loans(id, &row)?;
        if row.expired {
            // Some of the expired file's blocks may be erased already.
            return self.contents(id, None);
        }
        if let Some(pending) = &row.pending {
            let (at, copied) = match &row.replacement {
                Some(replacement) => (replacement.offset, Some(replacement.indexes.len())),
                None => (row.size, None),
            };
            if pending.offset != at {
                self.find(7, format_args!("{what} has its pending span at {}, not at {at}", pending.offset));
            }
            self.shape(&what, pending, copied.map_or(ExpectedBlocks::All, ExpectedBlocks::Copies));
        }
        if row.replacement.is_some() && (row.pending.is_none() || row.size != 0) {
            self.find(
                7,
                format_args!("{what} is a block replacement, but has other contents or no pending span"),
            );
        }
        self.shapes(id)?;
        self.contents(id, Some(&FileSums { size: row.size, crc: row.crc }))
    }

    /// Checks a file's spans against its size and CRC if `sums` is given (SH-7), and against the per-disk
    /// block counts (SH-8).
    fn contents(&mut self, file: InodeId, sums: Option<&FileSums>) -> Result<(), TableError> {
        let mut end = 0u64;
        let mut crc = 0;
        let mut gap = None;
        let mut counts = self.deferred_counts(file)?;
        self.view.scan_spans(file, |_, value| {
            // A span that fails to decode is reported when the scan reaches it. Here it only leaves a gap.
            let Ok(span) = pb::Span::decode(value.clone()) else { return Ok(true) };
            if span.offset != end {
                gap = gap.or(Some(end));
            }
            end = span.offset.saturating_add(u64::from(span.size));
            crc = span::combine(crc, span.crc, u64::from(span.size));
            for (service, count) in block_index::count(span.all_blocks()) {
                *counts.entry(service).or_default() += count;
            }
            Ok(true)
        })?;
        match (sums, gap) {
            (None, _) => {}
            (Some(_), Some(at)) => self.find(7, format_args!("file {file} has a gap or overlap at {at}")),
            (Some(sums), _) if end != sums.size => {
                self.find(7, format_args!("file {file} has {} bytes, but its spans have {end}", sums.size));
            }
            (Some(&FileSums { crc: whole, .. }), _) if crc != whole => {
                self.find(
                    7,
                    format_args!("file {file} has CRC {whole:#010x}, but its spans have {crc:#010x}"),
                );
            }
            _ => {}
        }
        for (service, count) in counts {
            let row = self.try_get_row::<pb::BlockCountRow>(&schema::blocks_key(service, file))?;
            let counted = row.map_or(0, |row| row.blocks);
            if counted != count {
                let what = format_args!(
                    "{count} blocks of file {file} on {service}, but the recorded count is {counted}"
                );
                self.find(8, what);
            }
        }
        Ok(())
    }

    /// Counts the file's bucket objects whose erasure is deferred, per block service.
    fn deferred_counts(&self, file: InodeId) -> Result<BTreeMap<BlockServiceId, u32>, TableError> {
        if !is_deferred(file) {
            return Ok(BTreeMap::new());
        }
        let row = self.try_get_row::<pb::EdenRow>(&schema::eden_key(file))?;
        Ok(block_index::count(&row.unwrap_or_default().garbage))
    }

    fn span(&mut self, file: InodeId, last: u64, value: Bytes) -> Result<(), TableError> {
        let what = format!("span of {file} up to {last}");
        let Some(span) = self.decode::<pb::Span>(&what, value) else { return Ok(()) };
        let end = span.offset.checked_add(u64::from(span.size));
        if span.size == 0 || end.and_then(|end| end.checked_sub(1)) != Some(last) {
            let offset = span.offset;
            let size = span.size;
            self.find(7, format_args!("{what} is {size} bytes at {offset}"));
        }
        let mut expected = ExpectedBlocks::All;
        if !self.exists(&schema::file_key(file))? {
            match self.try_get_row::<pb::EdenRow>(&schema::eden_key(file))? {
                None => self.find(6, format_args!("{what}: no such file")),
                Some(row) if row.expired => expected = ExpectedBlocks::Some,
                Some(_) => {}
            }
        }
        self.shape(&what, &span, expected);
        if let Some(copy) = span.copy() {
            if span.is_object() || !copy.is_object() || copy.copy().is_some() {
                self.find(
                    7,
                    format_args!("{what}: a copy must be a single object that copies a span on disks"),
                );
            }
            self.shape(&what, &copy, ExpectedBlocks::All);
        }
        Ok(())
    }

    /// Checks that a span is consistent in itself (SH-7, SH-19), and that its block ids have been allocated
    /// (SH-9).
    fn shape(&mut self, what: &str, span: &pb::Span, expected: ExpectedBlocks) {
        let Some(blocks) = &span.blocks else {
            let good = if span.storage_class == u32::from(CLASS_EMPTY) {
                span.inline.is_empty() && span.crc == span::crc_of_zeros(span.size)
            } else {
                span.storage_class == u32::from(CLASS_INLINE)
                    && span.inline.len() == span.size as usize
                    && span.crc == crc32fast::hash(&span.inline)
            };
            if !good {
                self.find(
                    7,
                    format_args!("{what} has contents that do not match its size, CRC or storage class"),
                );
            }
            return;
        };
        let shape = span::shape(blocks.data, blocks.parity, blocks.stripes, blocks.cell_size, span.size);
        if let Err(error) = shape {
            return self.find(7, format_args!("{what}: {error}"));
        }
        let all = (blocks.data + blocks.parity) as usize;
        let there = blocks.blocks.len();
        let good = match expected {
            ExpectedBlocks::All => there == all,
            ExpectedBlocks::Some => (1..=all).contains(&there),
            ExpectedBlocks::Copies(copies) => there == copies,
        };
        let cells = |block: &pb::Block| block.cell_crcs.len() == blocks.stripes as usize;
        if !good || !blocks.blocks.iter().all(cells) || span.storage_class < 2 {
            self.find(7, format_args!("{what}: its blocks do not match its layout"));
        }
        if block_index::count(&blocks.blocks).len() != there {
            self.find(19, format_args!("{what}: several of its blocks are on one block service"));
        }
        let made_here = |block: &&pb::Block| block.block >> 56 == u64::from(self.shard.0);
        let next = self.meta.next_block;
        let above =
            blocks.blocks.iter().filter(made_here).find(|block| block.block & ((1 << 56) - 1) >= next);
        if let Some(block) = above {
            self.find(9, format_args!("{what}: block {:#018x} is not below the block counter", block.block));
        }
    }

    /// Checks SH-20 for a row of historical attributes, and SH-9 for its instant.
    fn past_attributes(&mut self, inode: InodeId, until: Time, value: Bytes) -> Result<(), TableError> {
        let what = format!("attributes of {inode} until {}", until.0);
        if self.decode::<pb::PastAttributesRow>(&what, value).is_none() {
            return Ok(());
        }
        self.instant(&what, until.0);
        let key = if inode.is_directory() { schema::directory_key(inode) } else { schema::file_key(inode) };
        if !self.exists(&key)? {
            self.find(20, format_args!("{what}: the inode does not exist"));
        }
        let prefix = schema::id_key(schema::PAST_ATTRIBUTES, inode.0);
        let all = self.view.page(&prefix, &schema::past_attributes_key(inode, until), PAST_ATTRIBUTES_MAX)?;
        if all.len() >= PAST_ATTRIBUTES_MAX {
            self.find(20, format_args!("{what}: there are more than {PAST_ATTRIBUTES_MAX} earlier versions"));
        }
        Ok(())
    }

    /// Checks the key of a row of archived attributes (SH-20), and its timestamp (SH-9). Returns the
    /// description to use in findings.
    fn archived(&mut self, inode: InodeId, until: Time) -> Result<String, TableError> {
        let what = format!("archived attributes of {inode} until {}", until.0);
        self.instant(&what, until.0);
        if !self.exists(&schema::archived_key(inode, until))? {
            self.find(20, format_args!("{what}: their row does not exist"));
        }
        Ok(what)
    }

    /// Checks that the row of a scheduled collector visit matches the visit time in its directory's row
    /// (SH-22).
    fn visit(&mut self, at: Time, directory: InodeId) -> Result<(), TableError> {
        let row = self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(directory))?;
        if row.is_none_or(|row| row.visit != at.0) {
            self.find(
                22,
                format_args!("directory {directory} does not record its collection scheduled for {}", at.0),
            );
        }
        Ok(())
    }

    /// Checks SH-22 for the snapshot instants of a directory from which history was removed.
    fn kept(&mut self, directory: InodeId, value: Bytes) -> Result<(), TableError> {
        let what = format!("instants of {directory}");
        let Some(kept) = self.decode::<pb::KeptRow>(&what, value) else { return Ok(()) };
        let row = self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(directory))?;
        let removed_until = row.map_or(0, |row| row.removed_until);
        let is_sound = kept.instants.is_sorted() && kept.instants.last() < Some(&removed_until);
        if kept.instants.is_empty() || !is_sound {
            self.find(22, format_args!("{what}: not in order, or not before {removed_until}"));
        }
        Ok(())
    }

    /// Checks that a file has the blocks that a block count row attributes to it (SH-8).
    fn blocks(&mut self, service: BlockServiceId, file: InodeId, value: Bytes) -> Result<(), TableError> {
        let what = format!("count of blocks of {file} on {service}");
        let Some(row) = self.decode::<pb::BlockCountRow>(&what, value) else { return Ok(()) };
        let mut found = self.deferred_counts(file)?.contains_key(&service);
        self.view.scan_spans(file, |_, value| {
            let span = pb::Span::decode(value.clone()).unwrap_or_default();
            found |= span.all_blocks().any(|block| block.block_service == service.0);
            Ok(!found)
        })?;
        // The exact count is compared when the file is checked.
        if !found || row.blocks == 0 {
            self.find(8, format_args!("{what} is {}, but there are no such blocks", row.blocks));
        }
        Ok(())
    }

    fn transaction(&mut self, transaction: TransactionId, step: Step, value: Bytes) {
        let what = format!("step {step:?} of transaction {transaction}");
        let Some(row) = self.decode::<pb::TransactionRow>(&what, value) else { return };
        match row.outcome {
            Some(outcome) if outcome.result.is_some() && transaction.0 != 0 => {
                self.instant(&what, outcome.time);
            }
            _ => self.find(1, format_args!("{what} has no outcome")),
        }
    }
}
