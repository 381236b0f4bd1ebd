//! Directory listings: the current entries, the entries at a past instant, or the deleted (dead) entries.
//!
//! Names are returned in byte order. A historical listing merges the tables of living and deleted entries,
//! and returns the version of each name that was visible at the requested instant (at most one, by SH-5).
//! Rows are read sequentially while names have few versions. If a name has many versions, the listing seeks
//! to the next name, so that its cost does not grow with the number of versions.

mod newest_first;

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_machine::table::{after, prefix_end};
use eggs_machine::{Row, Table, TableError};
use eggs_proto::limits::{LEVEL_0_4_0, LISTED_NAMES_MAX, NAME_BYTES_MAX};
use eggs_proto::{InodeId, Message, ServiceError, ShardError, ShardId, Time, pb};

use crate::context::{OpError, local_directory, read_meta};
use crate::list_ahead::list_ahead;
use crate::read::{PAGE_BYTES, attributes, is_gone, not_kept, page_limit};
use crate::schema::{self, Key, Step};
use crate::tally;
use crate::{holds, name_index, removal, versions};

/// Maximum number of rows that a page examines if the caller can only resume from an entry. Applies once the
/// page has an entry. Examined rows include names that were not visible and versions from other times.
const SCAN_ROWS_MAX: usize = 1 << 16;
/// Maximum number of rows that a page examines if the caller can resume between entries. This takes a few
/// milliseconds.
const LOOKED_AT_MAX: usize = 1 << 13;
/// Skipping this many rows takes about as long as adding an entry with its attributes.
const ROWS_PER_ENTRY: usize = 16;
/// A seek takes about as long as reading this many rows sequentially, and counts as this many rows against
/// the limits above.
const SEEK_ROWS: usize = 8;
/// Maximum number of rows read in one batch.
const BATCH_ROWS_MAX: usize = 256;
/// Size of the first batch of deleted entries that a historical listing reads, before it knows how many
/// versions the names have.
const FIRST_BATCH_ROWS: usize = 32;
/// Size of a probe, a batch that is read to test whether names have few versions.
const PROBE_ROWS: usize = 16;
/// Number of single-row reads before the first probe. Later probes back off exponentially, because they waste
/// reads where names have very many versions.
const SINGLE_ROWS_MIN: usize = 16;

pub(crate) fn list(shard: ShardId, view: &dyn Table, op: &pb::List) -> Result<pb::ListReply, OpError> {
    let directory = local_directory(shard, op.directory)?;
    let row: Option<pb::DirectoryRow> = schema::get(view, &schema::directory_key(directory))?;
    let now = !op.dead && op.at == 0;
    // A removed directory still has a history that can be listed, but it does not exist in the present.
    let Some(row) = row.filter(|row| row.owner != 0 || !now) else {
        if op.at != 0 && is_gone(view, directory)? {
            return Err(not_kept(format_args!("directory {directory}"), Time(op.at).next()).into());
        }
        return Err(ShardError::NotFound.with(format_args!("directory {directory}")).into());
    };
    if now {
        holds::check(view, (directory, &row), op.token)?;
    }
    if !op.dead && !removal::is_whole(view, directory, &row, Time(op.at))? {
        return Err(not_kept(format_args!("directory {directory}"), Time(row.whole_since)).into());
    }
    if op.prefix.len() > NAME_BYTES_MAX || op.prefix.contains(&0) || op.after_name.contains(&0) {
        return Err(ShardError::InvalidName.with("invalid prefix or start of a listing").into());
    }
    op.only.as_ref().map_or(Ok(()), check_names)?;
    // A 0.3.0 host would ignore `newest_first` and list the oldest versions first.
    if op.newest_first && read_meta(view)?.level < LEVEL_0_4_0 {
        let what = "listing versions must wait until all hosts are upgraded";
        return Err(ShardError::UnsupportedVersion.with(what).into());
    }
    let limit = page_limit(op.limit);
    let index = name_index::of(&row);
    let mut page =
        ListPageBuilder { shard, view, op, name: None, limit, bytes: 0, reply: Default::default() };
    if let Some(wanted) = op.changes.as_ref().filter(|_| op.dead) {
        if let Some(index) = index {
            page.reply.changed = name_index::read::changed(view, directory, index, wanted, limit)?;
        }
    } else if op.dead {
        page.of_wanted_names(|page| {
            if op.newest_first { page.dead_newest_first(directory) } else { page.dead(directory) }
        })?;
        page.reply.is_indexed = index.is_some();
        page.reply.may_lack_moves = may_have_locked_names(view)?;
    } else if now {
        page.of_wanted_names(|page| page.living(directory))?;
        if let Some(ahead) = op.ahead.as_ref().filter(|_| !page.reply.more) {
            page.reply.ahead = list_ahead(shard, view, &page.reply, (ahead, op.token))?;
        }
    } else {
        let is_known = removal::is_known(view, directory, &row, Time(op.at))?;
        if !is_known && !op.goes_on {
            // Fail the whole listing, because 0.1.0 clients cannot be told which names are missing from
            // history.
            return Err(not_kept(format_args!("directory {directory}"), Time(row.removed_until)).into());
        }
        page.of_wanted_names(|page| page.at(directory, Time(op.at), is_known))?;
    }
    Ok(page.reply)
}

fn check_names(only: &pb::NamesWanted) -> Result<(), pb::Error> {
    let is_name = |name: &Bytes| (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(&0);
    let names = &only.names;
    if names.len() > LISTED_NAMES_MAX || !names.iter().all(is_name) || !names.is_sorted_by(|a, b| a < b) {
        return Err(ShardError::InvalidName.with("invalid names in a listing"));
    }
    Ok(())
}

/// Returns whether some transaction has locked a name and not yet released the lock. Conservatively returns
/// true if there are many transactions.
pub(crate) fn may_have_locked_names(view: &dyn Table) -> Result<bool, TableError> {
    let rows = view.page(&[schema::TRANSACTION], &[schema::TRANSACTION + 1], BATCH_ROWS_MAX)?;
    let mut locked = BTreeSet::new();
    let mut ended = BTreeSet::new();
    for (key, _) in &rows {
        let Some(Key::Transaction(transaction, step)) = Key::parse(key) else { continue };
        match step {
            Step::LockEdge => locked.insert(transaction),
            Step::UnlockEdge | Step::UnlinkEdge | Step::SettleEdge => ended.insert(transaction),
            _ => continue,
        };
    }
    Ok(rows.len() == BATCH_ROWS_MAX || !locked.is_subset(&ended))
}

struct ListPageBuilder<'a> {
    shard: ShardId,
    view: &'a dyn Table,
    op: &'a pb::List,
    /// If set, only the rows of this name are read.
    name: Option<&'a Bytes>,
    limit: usize,
    bytes: usize,
    reply: pb::ListReply,
}

impl<'a> ListPageBuilder<'a> {
    /// Runs `list` once over the whole directory or, if `List.only` is set, once per requested name until the
    /// page is full.
    fn of_wanted_names(
        &mut self,
        list: impl Fn(&mut Self) -> Result<(), TableError>,
    ) -> Result<(), TableError> {
        let op = self.op;
        let Some(only) = &op.only else { return list(self) };
        for name in only.names.iter().filter(|&name| *name >= op.after_name && name.starts_with(&op.prefix)) {
            let before = self.name.replace(name);
            list(self)?;
            if !self.reply.more {
                continue;
            }
            // Set the resume position explicitly, because the page may end with an `unknown` name rather than
            // an entry.
            if let Some(before) =
                before.filter(|_| self.reply.looked_at.is_empty() && !self.reply.unknown.is_empty())
            {
                self.stop_after(before.clone(), Time::ZERO);
            }
            break;
        }
        Ok(())
    }

    /// Adds an entry. Returns false without adding it if the page is full.
    fn add(&mut self, mut entry: pb::Entry) -> Result<bool, TableError> {
        if self.reply.entries.len() >= self.limit || self.bytes >= PAGE_BYTES {
            self.reply.more = true;
            return Ok(false);
        }
        let target = InodeId(entry.target);
        if (self.op.want_attributes || target.is_link()) && target.shard() == self.shard {
            entry.attributes = attributes(self.view, target, Time(self.op.at))?;
        }
        self.bytes += entry.encoded_len();
        self.reply.entries.push(entry);
        Ok(true)
    }

    fn living(&mut self, directory: InodeId) -> Result<(), TableError> {
        let mut rows = self.living_rows(directory, self.limit + 1);
        while let Some((key, value)) = rows.next()? {
            let edge: pb::EdgeRow = schema::decode(value)?;
            let entry = living_entry(key.slice_ref(living_name(&key)?), edge);
            if !self.add(entry)? {
                break;
            }
        }
        Ok(())
    }

    /// Reports a name as unknown, because its version at the requested instant has been garbage-collected.
    /// Returns false if the page is full.
    fn add_unknown(&mut self, name: &Bytes) -> bool {
        if self.reply.entries.len() + self.reply.unknown.len() >= self.limit || self.bytes >= PAGE_BYTES {
            self.reply.more = true;
            return false;
        }
        self.bytes += name.len();
        self.reply.unknown.push(name.clone());
        true
    }

    /// Lists the directory as of `at`. For each name, uses the first entry that was deleted after `at`, or
    /// else the living entry. `is_known` means that a name without a matching entry really did not exist at
    /// that instant.
    fn at(&mut self, directory: InodeId, at: Time, is_known: bool) -> Result<(), TableError> {
        let mut living = self.living_rows(directory, BATCH_ROWS_MAX.min(self.limit + 1));
        let mut dead = self.dead_rows(directory, FIRST_BATCH_ROWS.min(self.limit + 1));
        let mut last = None;
        loop {
            let order = match (living.peek()?, dead.peek()?) {
                (None, None) => return Ok(()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some((living, _)), Some((dead, _))) => living_name(living)?.cmp(dead_parts(dead)?.0),
            };
            let mut name = Bytes::new();
            let mut entry = None;
            let mut thinned = false;
            if order.is_le()
                && let Some((key, value)) = living.next()?
            {
                let edge: pb::EdgeRow = schema::decode(value)?;
                name = key.slice_ref(living_name(&key)?);
                thinned = edge.thinned;
                // Hide a placeholder unless a transaction has locked it. A locked name may already have been
                // exchanged with another name at that instant, which the caller must determine.
                let is_hidden = edge.placeholder && edge.transaction == 0;
                entry = (edge.created_at <= at.0 && !is_hidden).then(|| living_entry(name.clone(), edge));
            }
            if order.is_ge()
                && let Some(first) = dead.next()?
            {
                let (of_name, died_at) = dead_parts(&first.0)?;
                name = first.0.slice_ref(of_name);
                let end = schema::dead_name_end(directory, &name);
                let death = if died_at > at {
                    Some(first)
                } else {
                    dead.skip_to(match at {
                        Time::MAX => end.clone(),
                        at => schema::dead_key(directory, &name, at.next()),
                    });
                    dead.next_before(&end)?
                };
                if let Some((_, value)) = death {
                    dead.skip_to(end);
                    let edge: pb::DeadEdgeRow = schema::decode(value)?;
                    thinned = edge.thinned;
                    // Report the deleted entry as living, because it was at that instant. The name's current
                    // entry was created later (SH-5).
                    entry = (edge.created_at <= at.0).then(|| pb::Entry {
                        name: name.clone(),
                        target: edge.target,
                        created_at: edge.created_at,
                        came_from: edge.came_from,
                        ..Default::default()
                    });
                }
            }
            let looked_at = living.looked_at + dead.looked_at;
            let is_added = match entry {
                Some(entry) => self.add(entry)?,
                None if thinned && !is_known => self.add_unknown(&name),
                None => true,
            };
            if is_added && !self.has_looked_enough(looked_at) {
                last = Some(name);
                continue;
            }
            // A full page resumes after its last entry or its last unknown name.
            if !self.reply.more {
                self.stop_after(name, Time::ZERO);
            } else if let Some(last) = last.filter(|_| !self.reply.unknown.is_empty()) {
                self.stop_after(last, Time::ZERO);
            }
            return Ok(());
        }
    }

    fn dead(&mut self, directory: InodeId) -> Result<(), TableError> {
        let since = Time(self.op.since);
        let until = Time(self.op.until);
        let mut rows = self.dead_rows(directory, BATCH_ROWS_MAX.min(self.limit + 1));
        while let Some((key, value)) = rows.next()? {
            let (name, died_at) = dead_parts(&key)?;
            let name = key.slice_ref(name);
            if died_at < since {
                rows.skip_to(schema::dead_key(directory, &name, since));
            } else if !until.is_unset() && died_at >= until {
                rows.skip_to(schema::dead_name_end(directory, &name));
            } else if !self.add_dead(directory, name.clone(), died_at, value)? {
                break;
            }
            if self.has_looked_enough(rows.looked_at) {
                self.stop_after(name, died_at);
                break;
            }
        }
        Ok(())
    }

    /// Like [`ListPageBuilder::add`], but for a deleted entry. Skips delete markers unless they were
    /// requested.
    fn add_dead(
        &mut self,
        directory: InodeId,
        name: Bytes,
        died_at: Time,
        row: Bytes,
    ) -> Result<bool, TableError> {
        let edge: pb::DeadEdgeRow = schema::decode(row)?;
        if versions::is_marker(&edge) && !self.op.with_markers {
            return Ok(true);
        }
        let size = tally::size_of_dead(self.view, directory, &edge)?;
        self.add(pb::Entry {
            name,
            target: edge.target,
            created_at: edge.created_at,
            died_at: died_at.0,
            owned: edge.owned,
            came_from: edge.came_from,
            went_to: edge.went_to,
            ended_by: edge.ended_by,
            size,
            version: edge.version,
            key_state: edge.key_state,
            dropped: edge.dropped,
            ..Default::default()
        })
    }

    /// Returns whether the page has examined enough rows. The number is bounded because reads run on the
    /// thread that serves all consensus groups. Callers that cannot resume between entries always get at
    /// least one entry, however long that takes.
    fn has_looked_enough(&self, rows: usize) -> bool {
        if !self.op.goes_on {
            rows >= SCAN_ROWS_MAX && !self.reply.entries.is_empty()
        } else if self.op.dead && self.op.until != 0 {
            // Scale the limit with the page size. The garbage collector asks for short pages so that it does
            // not delay clients, and its listing may skip most entries.
            rows >= (self.limit * ROWS_PER_ENTRY).min(LOOKED_AT_MAX)
        } else {
            rows >= LOOKED_AT_MAX
        }
    }

    fn stop_after(&mut self, name: Bytes, died_at: Time) {
        self.reply.more = true;
        if self.op.goes_on {
            (self.reply.looked_at, self.reply.looked_at_died_at) = (name, died_at.0);
        }
    }

    /// Returns a cursor over the living entries whose names have the requested prefix, starting after the
    /// previous page.
    fn living_rows(&self, directory: InodeId, page: usize) -> RowCursor<'a> {
        let prefix = schema::living_key(directory, &self.op.prefix);
        let from = match &self.op.after_name[..] {
            [] => prefix.clone(),
            name => after(&schema::living_key(directory, name)).max(prefix.clone()),
        };
        if let Some(name) = self.name {
            let key = schema::living_key(directory, name);
            let end = after(&key);
            return RowCursor::new(self.view, from.max(key), end, page);
        }
        RowCursor::new(self.view, from, prefix_end(&prefix), page)
    }

    /// Returns a cursor over the deleted entries whose names have the requested prefix, starting after the
    /// previous page. A listing of deleted entries resumes after one version of a name, and other listings
    /// resume after the whole name.
    fn dead_rows(&self, directory: InodeId, page: usize) -> RowCursor<'a> {
        let mut prefix = schema::id_key(schema::DEAD, directory.0);
        prefix.extend_from_slice(&self.op.prefix);
        let from = match &self.op.after_name[..] {
            [] => prefix.clone(),
            name if self.op.dead && !self.op.newest_first => {
                after(&schema::dead_key(directory, name, Time(self.op.after_died_at))).max(prefix.clone())
            }
            // Resume within this name, because its older deleted entries have not been listed yet.
            name if self.op.dead && self.op.after_died_at != 0 => {
                schema::dead_key(directory, name, Time::ZERO).max(prefix.clone())
            }
            name => schema::dead_name_end(directory, name).max(prefix.clone()),
        };
        if let Some(name) = self.name {
            let first = schema::dead_key(directory, name, Time::ZERO);
            return RowCursor::new(self.view, from.max(first), schema::dead_name_end(directory, name), page);
        }
        RowCursor::new(self.view, from, prefix_end(&prefix), page)
    }
}

fn living_entry(name: Bytes, edge: pb::EdgeRow) -> pb::Entry {
    let pb::EdgeRow {
        target,
        created_at,
        transaction: locked_by,
        came_from,
        placeholder,
        version,
        key_state,
        dropped,
        ..
    } = edge;
    pb::Entry {
        name,
        target,
        created_at,
        locked_by,
        came_from,
        placeholder,
        version,
        key_state,
        dropped,
        ..Default::default()
    }
}

fn living_name(key: &[u8]) -> Result<&[u8], TableError> {
    match Key::parse(key) {
        Some(Key::Living(_, name)) => Ok(name),
        _ => Err(not_a_key()),
    }
}

fn dead_parts(key: &[u8]) -> Result<(&[u8], Time), TableError> {
    match Key::parse(key) {
        Some(Key::Dead(_, name, died_at)) => Ok((name, died_at)),
        _ => Err(not_a_key()),
    }
}

fn not_a_key() -> TableError {
    TableError("a key of the living or dead map is invalid".to_owned())
}

/// An ordered row cursor whose batch size adapts to how many rows the reader skips.
///
/// Every batch begins with a seek. If the skipped rows cost less than a seek, reading through them is cheaper
/// than seeking, so batches grow. Otherwise rows are read one at a time, each at the position that the reader
/// skips to.
struct RowCursor<'a> {
    view: &'a dyn Table,
    from: Vec<u8>,
    to: Vec<u8>,
    /// Size of the next batch. `page_max` is its upper limit.
    page: usize,
    page_max: usize,
    rows: std::iter::Peekable<std::vec::IntoIter<Row>>,
    /// Number of rows in the current batch. `skipped` counts the ones that the reader skipped without looking
    /// at them.
    read: usize,
    skipped: usize,
    /// Number of single-row reads since sequential reading was last cheaper.
    singles: usize,
    ended: bool,
    /// Total number of rows read, including the cost of seeks.
    looked_at: usize,
}

impl<'a> RowCursor<'a> {
    /// Creates a cursor whose first batch has `page` rows.
    fn new(view: &'a dyn Table, from: Vec<u8>, to: Vec<u8>, page: usize) -> Self {
        let rows = Vec::new().into_iter().peekable();
        let page_max = page.max(BATCH_ROWS_MAX);
        let read = 0;
        let skipped = 0;
        let singles = 0;
        RowCursor { view, from, to, page, page_max, rows, read, skipped, singles, ended: false, looked_at: 0 }
    }

    fn fill(&mut self) -> Result<(), TableError> {
        if self.rows.len() > 0 || self.ended {
            return Ok(());
        }
        if self.read > 0 {
            self.page = self.next_page();
        }
        let rows = self.view.page(&self.from, &self.to, self.page)?;
        self.ended = rows.len() < self.page;
        self.looked_at += SEEK_ROWS + rows.len();
        (self.read, self.skipped) = (rows.len(), 0);
        if let Some((last, _)) = rows.last() {
            self.from = after(last);
        }
        self.rows = rows.into_iter().peekable();
        Ok(())
    }

    /// Returns the size of the next batch, after the current one is used up.
    fn next_page(&mut self) -> usize {
        let needed = self.read - self.skipped;
        if self.read > needed * SEEK_ROWS {
            // Fall back to a small batch first, so that a single name with many versions does not stop
            // sequential reading.
            return if self.page > PROBE_ROWS { PROBE_ROWS } else { 1 };
        }
        if self.page > 1 {
            self.singles = 0;
            return (self.page * 2).min(self.page_max);
        }
        self.singles += 1;
        let tries = self.singles >= SINGLE_ROWS_MIN && self.singles.is_power_of_two();
        if tries { PROBE_ROWS } else { 1 }
    }

    fn peek(&mut self) -> Result<Option<&Row>, TableError> {
        self.fill()?;
        Ok(self.rows.peek())
    }

    fn next(&mut self) -> Result<Option<Row>, TableError> {
        self.fill()?;
        Ok(self.rows.next())
    }

    /// Returns the next row if its key is below `end`.
    fn next_before(&mut self, end: &[u8]) -> Result<Option<Row>, TableError> {
        self.fill()?;
        Ok(self.rows.next_if(|(key, _)| key[..] < *end))
    }

    /// Skips to the first row whose key is at least `key`.
    fn skip_to(&mut self, key: Vec<u8>) {
        self.skipped += std::iter::from_fn(|| self.rows.next_if(|(row, _)| row[..] < key[..])).count();
        if self.rows.len() == 0 && key > self.from {
            self.from = key;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use eggs_machine::{Batch, MemoryTable};

    use super::*;

    /// Counts the pages and rows that are read.
    #[derive(Default)]
    struct CountingTable {
        table: MemoryTable,
        pages: Cell<usize>,
        rows: Cell<usize>,
    }

    impl Table for CountingTable {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, TableError> {
            self.table.get(key)
        }

        fn page(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, TableError> {
            let rows = self.table.page(from, to, limit)?;
            self.pages.set(self.pages.get() + 1);
            self.rows.set(self.rows.get() + rows.len());
            Ok(rows)
        }
    }

    /// Creates one name per element of `versions`, with that many dead versions, and lists them at their
    /// first instant. Returns the number of pages and rows read.
    fn reads(versions: &[u64]) -> (usize, usize) {
        let directory = InodeId::ROOT;
        let row = pb::DirectoryRow { owner: directory.0, ..Default::default() };
        let mut changes: Vec<(Bytes, Option<Bytes>)> =
            vec![(schema::directory_key(directory).into(), Some(row.encode_to_vec().into()))];
        for (name, versions) in versions.iter().enumerate() {
            for created_at in 1..=*versions {
                let row = pb::DeadEdgeRow { created_at, ..Default::default() };
                let key = schema::dead_key(directory, format!("{name:05}").as_bytes(), Time(created_at + 1));
                changes.push((key.into(), Some(row.encode_to_vec().into())));
            }
        }
        let mut counting = CountingTable::default();
        counting.table.apply(Batch { changes });
        let op = pb::List { directory: directory.0, at: 1, goes_on: true, ..Default::default() };
        let Ok(reply) = list(directory.shard(), &counting, &op) else { panic!("no listing") };
        assert_eq!((reply.entries.len(), reply.more), (versions.len(), false));
        (counting.pages.get(), counting.rows.get())
    }

    #[test]
    fn names_with_few_versions_are_read_in_order() {
        for versions in [1, 3, 7] {
            let (pages, rows) = reads(&[versions; 1000]);
            assert!(pages < 40 && rows <= 1000 * versions as usize, "{versions}: {pages} pages, {rows} rows");
        }
    }

    #[test]
    fn names_with_many_versions_use_seeks() {
        let (pages, rows) = reads(&[300; 400]);
        assert!(pages < 410 && rows < 600, "{pages} pages, {rows} rows");
    }

    #[test]
    fn one_name_with_many_versions_does_not_slow_down_the_others() {
        let mut versions = vec![1; 1000];
        versions.iter_mut().step_by(50).for_each(|versions| *versions = 1000);
        let (pages, rows) = reads(&versions);
        assert!(pages < 120 && rows < 6000, "{pages} pages, {rows} rows");
        // After a run of names with many versions, the listing soon speeds up again.
        let versions = [[200; 200].as_slice(), &[1; 2000]].concat();
        let (pages, rows) = reads(&versions);
        assert!(pages < 300 && rows < 3000, "{pages} pages, {rows} rows");
    }

    #[test]
    fn newest_first_reads_few_rows_despite_many_versions() {
        const VERSIONS: u64 = 100_000;
        let directory = InodeId::ROOT;
        let died_at = |version: u64| (1 << 60) + version * version;
        let keys = (0..VERSIONS).map(|version| schema::dead_key(directory, b"a", Time(died_at(version))));
        let mut changes: Vec<_> = keys.map(|key| (Bytes::from(key), Some(Bytes::new()))).collect();
        let row = pb::DirectoryRow { owner: directory.0, ..Default::default() };
        changes.push((schema::directory_key(directory).into(), Some(row.encode_to_vec().into())));
        let meta = pb::ShardMetaRow { level: LEVEL_0_4_0, ..Default::default() };
        changes.push((Bytes::from_static(schema::META_KEY), Some(meta.encode_to_vec().into())));
        let mut counting = CountingTable::default();
        counting.table.apply(Batch { changes });
        let op = pb::List {
            directory: directory.0,
            dead: true,
            newest_first: true,
            goes_on: true,
            limit: 500,
            ..Default::default()
        };
        let Ok(reply) = list(directory.shard(), &counting, &op) else { panic!("no listing") };
        let deaths = reply.entries.iter().map(|entry| entry.died_at);
        assert!(deaths.eq((0..VERSIONS).rev().take(500).map(died_at)) && reply.more);
        assert!(counting.rows.get() < 5000, "{} rows", counting.rows.get());
    }

    #[test]
    fn seeks_per_page_are_bounded() {
        let directory = InodeId::ROOT;
        let keys = (0..2000).flat_map(|name: u32| {
            let name = format!("{name:05}");
            (0..40).map(move |died_at| schema::dead_key(directory, name.as_bytes(), Time(died_at + 1)))
        });
        let mut counting = CountingTable::default();
        counting.table.apply(Batch { changes: keys.map(|key| (key.into(), Some(Bytes::new()))).collect() });
        let row = pb::DirectoryRow { owner: directory.0, ..Default::default() };
        let changes = vec![(schema::directory_key(directory).into(), Some(row.encode_to_vec().into()))];
        counting.table.apply(Batch { changes });
        // All entries were dead by that instant.
        let op = pb::List { directory: directory.0, at: 100, goes_on: true, ..Default::default() };
        let Ok(reply) = list(directory.shard(), &counting, &op) else { panic!("no listing") };
        assert!(reply.entries.is_empty() && reply.more && !reply.looked_at.is_empty());
        let pages = counting.pages.get();
        assert!(pages <= LOOKED_AT_MAX / SEEK_ROWS, "{pages} pages");
    }
}
