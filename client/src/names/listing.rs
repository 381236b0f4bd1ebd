//! Directory listings, page by page.

use futures_util::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use eggs_proto::limits::PAGE_ENTRIES_MAX;
use eggs_proto::names::other_of_key;
use eggs_proto::{InodeId, Time, pb};
use futures_util::{StreamExt, stream};

use crate::Client;
use crate::error::{ClientError, NOT_KEPT, Refusal, Result, if_found};
use crate::names::changed::SomeNames;
use crate::names::locked::{LockedNameState, MoveOutcomes};
use crate::names::path::ParsedPath;
use crate::names::removals::Removals;
use crate::names::walk::{PathWalkOptions, WalkStart};
use crate::types::{Entry, ListOptions, Metadata};

/// A directory listing. Entries are sorted bytewise by name. In a listing of deleted entries, the entries of
/// one name are sorted by deletion time.
#[derive(Debug)]
pub struct Listing {
    client: Client,
    directory: InodeId,
    options: ListOptions,
    what: Arc<str>,
    after_name: Bytes,
    after_died_at: u64,
    ready: VecDeque<Entry>,
    ended: bool,
    assume_locked_present: bool,
    only_near: bool,
    only_settled: bool,
    keeps_links: bool,
    /// Number of names that may have existed at the instant of the listing but whose versions from that
    /// instant are no longer kept, and the first such name.
    unknown: (u64, Bytes),
    removals: Option<Arc<Removals>>,
    /// Directories to prefetch with the next request. `listed_ahead` holds what the last request prefetched.
    ahead: Option<pb::ListAhead>,
    listed_ahead: Vec<pb::ListedAhead>,
    /// Inodes of the placeholders in the most recent page.
    placeholders: BTreeSet<InodeId>,
    /// The results of [`Listing::key_since`] for the most recent page.
    key_times: BTreeMap<Bytes, Time>,
    only: Option<SomeNames>,
    with_markers: bool,
    newest_first: bool,
}

/// A directory entry plus internal details, such as the previous and next name of its inode if it was moved.
#[derive(Debug)]
pub(crate) struct DetailedEntry {
    pub entry: Entry,
    pub came_from: Option<pb::OtherName>,
    pub went_to: Option<pb::OtherName>,
    pub locked_by: u64,
    pub ended_by: Option<String>,
    pub version: Option<pb::VersionState>,
}

type WithLogins = Vec<(Entry, Option<String>)>;

/// Maximum number of concurrent requests for attributes that the directory's own shard does not have.
const STATS_IN_FLIGHT: usize = 32;

impl Listing {
    pub(crate) fn new(client: &Client, directory: InodeId, options: ListOptions, what: Arc<str>) -> Listing {
        let after_name = options.after.clone();
        // Start after all deleted entries of the start name.
        let after_died_at = if options.dead && !after_name.is_empty() { u64::MAX } else { 0 };
        Listing {
            client: client.clone(),
            directory,
            options,
            what,
            after_name,
            after_died_at,
            ready: VecDeque::new(),
            ended: false,
            assume_locked_present: false,
            only_near: false,
            only_settled: false,
            keeps_links: false,
            unknown: (0, Bytes::new()),
            removals: None,
            ahead: None,
            listed_ahead: Vec::new(),
            placeholders: BTreeSet::new(),
            key_times: BTreeMap::new(),
            only: None,
            with_markers: false,
            newest_first: false,
        }
    }

    /// Makes the listing show the directory's earlier state once `removals` detects that the removal of an
    /// enclosing tree has begun.
    pub(crate) fn despite(self, removals: Option<Arc<Removals>>) -> Listing {
        Listing { removals, ..self }
    }

    /// Treats names that are locked by a move as present, without querying the outcome of the move.
    #[must_use]
    pub(crate) fn with_locked_names(self) -> Listing {
        Listing { assume_locked_present: true, ..self }
    }

    /// Fills in [`Entry::metadata`] only for inodes of the directory's own shard, which needs no extra
    /// requests. Other inodes, such as most directories, are listed without metadata.
    #[must_use]
    pub fn without_asking_others(self) -> Listing {
        Listing { only_near: true, ..self }
    }

    /// Lists names that are locked by a move as they were before the move, without [`Entry::metadata`]. By
    /// default, the coordinator is asked whether the move has happened, and a listing of deleted entries
    /// waits until the old names of such moves are among those entries.
    #[must_use]
    pub fn without_asking_about_moves(self) -> Listing {
        Listing { only_settled: true, ..self }
    }

    /// Reports the link inode as the target of a hard link, as a listing of deleted entries does, instead of
    /// the version that the link points to.
    #[doc(hidden)]
    #[must_use]
    pub fn with_links(self) -> Listing {
        Listing { keeps_links: true, ..self }
    }

    /// Limits the listing to the given names. Hosts running 0.3.0 do not support this, so use it only after
    /// the shard has answered a query of its index of changed names.
    #[doc(hidden)]
    #[must_use]
    pub fn only(self, only: Option<SomeNames>) -> Listing {
        Listing { only, ..self }
    }

    /// Includes S3 delete markers in a listing of deleted entries. The markers look like deleted empty files,
    /// and cannot be undeleted.
    #[doc(hidden)]
    #[must_use]
    pub fn with_markers(self) -> Listing {
        Listing { with_markers: true, ..self }
    }

    /// Lists the deleted entries of each name newest first. Hosts running 0.3.0 do not support this, so use
    /// it only in directories with versioning.
    #[doc(hidden)]
    #[must_use]
    pub fn newest_first(self) -> Listing {
        // In reverse order, the position after all deleted entries of a name is the oldest instant.
        let after_died_at = if self.after_died_at == u64::MAX { 0 } else { self.after_died_at };
        Listing { newest_first: true, after_died_at, ..self }
    }

    /// Includes the deleted entries of the start name ([`ListOptions::after`]) that come after `died_at` in
    /// listing order. Call this after [`Listing::newest_first`].
    #[doc(hidden)]
    #[must_use]
    pub fn after_death(self, died_at: Time) -> Listing {
        Listing { after_died_at: died_at.0, ..self }
    }

    /// Enables prefetching for a walk of the current tree: the first page also returns small directories
    /// below this one, followed by the directories in `next`.
    #[doc(hidden)]
    #[must_use]
    pub fn ahead(self, next: &[InodeId]) -> Listing {
        Listing { ahead: Some(pb::ListAhead { next: next.iter().map(|next| next.0).collect() }), ..self }
    }

    /// Returns the directories that [`Listing::ahead`] prefetched, with all their entries. Directories that
    /// would need further requests are left out.
    #[doc(hidden)]
    pub fn into_listed_ahead(self) -> Vec<(InodeId, Vec<Entry>)> {
        let complete = |entry| {
            let DetailedEntry { entry, locked_by, .. } = listed(entry).ok()?;
            (locked_by == 0).then_some(Entry { target: entry.metadata.as_ref()?.inode, ..entry })
        };
        let whole = |pb::ListedAhead { directory, entries }| {
            Some((InodeId(directory), entries.into_iter().map(complete).collect::<Option<_>>()?))
        };
        self.listed_ahead.into_iter().filter_map(whole).collect()
    }

    pub fn directory(&self) -> InodeId {
        self.directory
    }

    /// Returns whether `file`, from the most recent page, only reserves its name because its writer has not
    /// published it yet.
    #[doc(hidden)]
    pub fn is_placeholder(&self, file: InodeId) -> bool {
        self.placeholders.contains(&file)
    }

    /// Returns when the file with this name, from the most recent page, got its S3 key. Returns `None` unless
    /// the file was last moved between the two names of that key.
    pub fn key_since(&self, name: &[u8]) -> Option<Time> {
        self.key_times.get(name).copied()
    }

    /// Returns whether the most recently returned page was the final one.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the next non-empty page, or `None` at the end.
    pub fn next_page<'a>(&'a mut self) -> BoxFuture<'a, Result<Option<Vec<Entry>>>> {
        Box::pin(async move {
            if !self.ready.is_empty() {
                return Ok(Some(self.ready.drain(..).collect()));
            }
            Ok(self.next_listed().await?.map(|page| page.into_iter().map(|listed| listed.entry).collect()))
        })
    }

    /// Like [`Listing::next_page`], but also returns the login that deleted or replaced each entry, as in
    /// [`Version::ended_by`](crate::Version::ended_by). Do not mix calls to this method and
    /// [`Listing::next`].
    pub fn next_page_with_logins(&mut self) -> BoxFuture<'_, Result<Option<WithLogins>>> {
        Box::pin(async move {
            Ok(self
                .next_listed()
                .await?
                .map(|page| page.into_iter().map(|listed| (listed.entry, listed.ended_by)).collect()))
        })
    }

    async fn next_listed(&mut self) -> Result<Option<Vec<DetailedEntry>>> {
        while !self.ended {
            let page = self.fetch().await?;
            if !page.is_empty() {
                return Ok(Some(page));
            }
        }
        self.check_whole().map(|()| None)
    }

    /// Returns the next entry, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Entry>> {
        if self.ready.is_empty()
            && let Some(page) = self.next_page().await?
        {
            self.ready = page.into();
        }
        Ok(self.ready.pop_front())
    }

    /// Collects all remaining entries in memory.
    pub async fn all(mut self) -> Result<Vec<Entry>> {
        let mut all = Vec::new();
        while let Some(mut page) = self.next_page().await? {
            all.append(&mut page);
        }
        Ok(all)
    }

    /// Returns the first entry that points to `inode`, or `None` if there is no such entry or the directory
    /// was removed.
    pub(crate) async fn entry_of(mut self, inode: InodeId) -> Result<Option<Entry>> {
        while let Some(page) = if_found(self.next_page().await)?.flatten() {
            if let Some(entry) = page.into_iter().find(|entry| entry.target == inode) {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Fails, once, if the pages so far are missing names whose old versions were garbage-collected.
    /// [`Listing::next_page`] runs this check after the last page, so only callers that stop early need to
    /// call it.
    pub fn check_whole(&mut self) -> Result<()> {
        let (count, first) = std::mem::take(&mut self.unknown);
        if count == 0 {
            return Ok(());
        }
        let first = String::from_utf8_lossy(&first);
        let names = match count {
            1 => format!("the version of '{first}' from that time is"),
            _ => format!("the versions of {count} entries from that time, such as '{first}', are"),
        };
        let reason = format!("the listing is not complete: {names} {NOT_KEPT}");
        Err(ClientError::refused(Refusal::Other, reason, &self.what))
    }

    async fn fetch(&mut self) -> Result<Vec<DetailedEntry>> {
        let after = self.after_name.clone();
        let asked = Instant::now();
        let mut page = self.fetch_listed().await;
        if let Some(removals) = self.removals.clone()
            && page.as_ref().err().is_none_or(ClientError::is_not_found)
        {
            if let Some(began) = removals.above(&self.client, self.directory).await? {
                (self.after_name, self.ended, self.options.at, self.removals) = (after, false, began, None);
                page = self.fetch_listed().await;
            } else {
                let targets = page.iter().flatten().map(|listed| listed.entry.target);
                removals.record_subdirectories(
                    self.directory,
                    targets.filter(|target| target.is_directory()),
                    asked,
                );
            }
        }
        page
    }

    /// Fetches the next page, which may be empty even if more pages follow.
    pub(crate) fn fetch_listed(&mut self) -> BoxFuture<'_, Result<Vec<DetailedEntry>>> {
        Box::pin(async move {
            let entries = self.next_entries().await?;
            let mut page = entries.into_iter().map(listed).collect::<Result<Vec<_>>>()?;
            self.complete(&mut page).await?;
            Ok(page)
        })
    }

    /// Returns the next page as the shard sent it, with names locked by moves resolved. The page may be empty
    /// even if [`Listing::has_ended`] is false. Hard links are not followed, and inodes of other shards have
    /// no attributes.
    #[doc(hidden)]
    pub fn next_entries(&mut self) -> BoxFuture<'_, Result<Vec<pb::Entry>>> {
        Box::pin(async move {
            let options = &self.options;
            let op = pb::List {
                token: 0,
                directory: self.directory.0,
                dead: options.dead,
                after_name: self.after_name.clone(),
                after_died_at: self.after_died_at,
                limit: if options.page == 0 { PAGE_ENTRIES_MAX } else { options.page.min(PAGE_ENTRIES_MAX) },
                at: options.at.0,
                since: options.since.0,
                until: options.until.0,
                want_attributes: options.attributes,
                prefix: options.prefix.clone(),
                goes_on: true,
                ahead: self.ahead.take(),
                changes: None,
                only: self.only.as_ref().map(|names| names.wanted(&self.after_name)),
                with_markers: self.with_markers,
                newest_first: self.newest_first,
            };
            let ask = || async {
                let reply = self.client.shared.shard_read(self.directory.shard(), op.clone()).await?;
                reply.map_err(|error| ClientError::from_shard(&error, &self.what))
            };
            let mut reply = ask().await?;
            if reply.may_lack_moves && !self.assume_locked_present && !self.only_settled {
                self.await_moves(&reply).await?;
                reply = ask().await?;
            }
            if let Some(names) = &self.only {
                names.extend_page(op.only.as_ref(), &mut reply);
            }
            self.advance_cursor(&reply)?;
            self.listed_ahead = std::mem::take(&mut reply.ahead);
            if let Some(first) = reply.unknown.first() {
                let (count, known) = &mut self.unknown;
                if *count == 0 {
                    known.clone_from(first);
                }
                *count += reply.unknown.len() as u64;
            }
            let placeholders = reply.entries.iter().filter(|entry| entry.placeholder);
            self.placeholders = placeholders.map(|entry| InodeId(entry.target)).collect();
            let moved = reply.entries.iter().filter(|entry| has_moved_within_key(entry));
            self.key_times = moved.map(|entry| (entry.name.clone(), Time(entry.state().since))).collect();
            let mut moves = MoveOutcomes::new(&self.client, self.options.at);
            let mut page = Vec::with_capacity(reply.entries.len());
            for entry in reply.entries {
                let entry = if entry.locked_by == 0 || self.assume_locked_present {
                    Some(entry)
                } else if self.only_settled {
                    Some(pb::Entry { attributes: None, ..entry })
                } else {
                    self.settled(entry, &mut moves).await?
                };
                // In a historical listing, the shard returns a placeholder only so that the client can check
                // whether its name was exchanged.
                page.extend(entry.filter(|entry| !entry.placeholder || self.options.at.is_unset()));
            }
            Ok(page)
        })
    }

    /// Waits until the old names of moved entries that belong in this page have been recorded as deleted. A
    /// move is acknowledged while its old name is still a locked live entry (XD-12).
    async fn await_moves(&self, page: &pb::ListReply) -> Result<()> {
        let last = page.entries.last().map_or(&page.looked_at, |entry| (&entry.name).max(&page.looked_at));
        let prefix = self.options.prefix.clone();
        // A listing that starts partway through the deleted entries of a name includes that name.
        let after = if self.after_name == prefix { Bytes::new() } else { self.after_name.clone() };
        let options = ListOptions { prefix, after, ..ListOptions::default() };
        let mut living =
            Listing::new(&self.client, self.directory, options, self.what.clone()).with_locked_names();
        while !living.ended && (!page.more || living.after_name < last) {
            let page = match living.fetch_listed().await {
                // A removed directory has only deleted entries, and no live ones to wait for.
                Err(error) if error.is_not_found() => break,
                page => page?,
            };
            for locked in page.iter().filter(|listed| listed.locked_by != 0) {
                self.client.await_move(locked.locked_by, &self.what).await?;
            }
        }
        Ok(())
    }

    /// Records where the next page begins. Fails if the page makes no progress, because the listing would
    /// otherwise never end.
    fn advance_cursor(&mut self, reply: &pb::ListReply) -> Result<()> {
        let place = |name, died_at| place(name, died_at, self.newest_first);
        let ordered =
            reply.entries.is_sorted_by(|a, b| place(&a.name, a.died_at) < place(&b.name, b.died_at));
        let end = match reply.entries.last() {
            // The shard scanned beyond the last entry that it returned.
            _ if !reply.looked_at.is_empty() => Some((&reply.looked_at, reply.looked_at_died_at)),
            last => last.map(|last| (&last.name, last.died_at)),
        };
        match end {
            Some((name, died_at))
                if ordered && place(name, died_at) > place(&self.after_name, self.after_died_at) =>
            {
                (self.after_name, self.after_died_at) = (name.clone(), died_at);
                self.ended = !reply.more;
            }
            None if !reply.more => self.ended = true,
            _ => return Err(ClientError::protocol("a page of a listing is out of order")),
        }
        Ok(())
    }

    /// Resolves an entry that is locked by a move or an exchange. Returns `None` if the name does not exist.
    async fn settled(&self, entry: pb::Entry, moves: &mut MoveOutcomes) -> Result<Option<pb::Entry>> {
        let (target, created_at) = match moves.fate(&self.client, entry.locked_by).await? {
            Some(LockedNameState::There) => return Ok(Some(entry)),
            Some(LockedNameState::Gone) => return Ok(None),
            Some(LockedNameState::Leads(target, since)) => (target, since),
            None => {
                let path = ParsedPath { names: vec![entry.name.clone()] };
                let want = PathWalkOptions { at: self.options.at, ..PathWalkOptions::default() };
                let walked = self.client.walk(&WalkStart::at(self.directory), path, want, &self.what).await;
                let Some(walked) = if_found(walked)? else { return Ok(None) };
                (walked.inode, walked.created_at)
            }
        };
        let attributes = entry.attributes.filter(|attributes| attributes.inode == target.0);
        Ok(Some(pb::Entry {
            target: target.0,
            created_at: created_at.0,
            attributes,
            placeholder: false,
            version: entry.version.filter(|_| entry.target == target.0),
            ..entry
        }))
    }

    /// Fetches the attributes that the page lacks, for inodes on other shards and for exchanged entries. Also
    /// replaces the targets of live hard links with the versions that they point to.
    async fn complete(&self, page: &mut [DetailedEntry]) -> Result<()> {
        let keeps_links = self.keeps_links || self.options.dead;
        let passes_links = !keeps_links && !self.only_settled && !self.assume_locked_present;
        let is_wanted = |target: InodeId| {
            (self.options.attributes && !self.only_near) || (passes_links && target.is_link())
        };
        let missing: Vec<(usize, InodeId)> = page
            .iter()
            .enumerate()
            .filter_map(|(n, DetailedEntry { entry, .. })| {
                entry.metadata.is_none().then_some((n, entry.target))
            })
            .filter(|(_, target)| is_wanted(*target))
            .collect();
        let then = &self.client.at(self.options.at);
        let stats = missing.into_iter().map(|(n, target)| async move { (n, then.stat_inode(target).await) });
        let mut stats = stream::iter(stats).buffer_unordered(STATS_IN_FLIGHT);
        while let Some((n, metadata)) = stats.next().await {
            // An inode that has since been deleted or collected, or is outside the user's grants, is listed
            // without metadata.
            let is_foreign = metadata.as_ref().is_err_and(ClientError::is_outside_grants);
            page[n].entry.metadata = if is_foreign { None } else { if_found(metadata)? };
        }
        for DetailedEntry { entry, .. } in page.iter_mut().filter(|_| !keeps_links) {
            entry.target = entry.metadata.as_ref().map_or(entry.target, |version| version.inode);
        }
        Ok(())
    }
}

/// Returns the sort key of a position in a listing. A `died_at` of 0 sorts after all deleted entries of the
/// name.
fn place(name: &Bytes, died_at: u64, newest_first: bool) -> (&Bytes, u64) {
    (name, if died_at == 0 || newest_first { u64::MAX - died_at } else { died_at })
}

/// Returns whether an entry continues the version that its file had under the other name of its S3 key.
fn has_moved_within_key(entry: &pb::Entry) -> bool {
    let is_other_name =
        |from: &pb::OtherName| other_of_key(&entry.name).is_some_and(|other| from.name == other);
    entry.state().since != 0 && entry.came_from.as_ref().is_some_and(is_other_name)
}

fn listed(entry: pb::Entry) -> Result<DetailedEntry> {
    let target = InodeId(entry.target);
    if target.is_null() || target.kind().is_none() {
        return Err(ClientError::protocol("an entry has no valid target inode"));
    }
    let metadata = entry.attributes.map(|attributes| Metadata::from_wire(target, attributes)).transpose()?;
    let pb::Entry { came_from, went_to, locked_by, ended_by, version, .. } = entry;
    let entry = Entry {
        name: entry.name,
        target,
        created_at: Time(entry.created_at),
        died_at: (entry.died_at != 0).then_some(Time(entry.died_at)),
        owned: entry.owned,
        metadata,
    };
    Ok(DetailedEntry {
        entry,
        came_from,
        went_to,
        locked_by,
        ended_by: Some(ended_by).filter(|login| !login.is_empty()),
        version,
    })
}
