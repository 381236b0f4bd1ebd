//! Lists one page of a directory at an instant: the names that existed then, merged with the names that had
//! been deleted earlier.
//!
//! A page costs a bounded number of requests, however many names and deletions the directory has.

mod sorted;

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::routing::get;
use bytes::Bytes;
use eggs_client::{Client, Directory, Entry, ListOptions, Metadata, View, Went};
use eggs_proto::access::Role;
use eggs_proto::pass::role_name;
use eggs_proto::{InodeId, Time};
use eggs_trees::ClusterPath;
use eggs_trees::path::escape;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use self::sorted::{ListingOrder, Sort};
use super::{Params, Routes, kind_of};
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};
use crate::media::{self, preview};
use crate::text::{EncodedName, Instant, Path};

const LIMIT: usize = 200;
const LIMIT_MAX: usize = 1000;
/// Maximum number of pages of deleted entries that one request reads.
const DEAD_PAGES_MAX: usize = 8;
/// Maximum number of versions that are searched for a name whose deleted entries fill a whole page.
const VERSIONS_MAX: usize = 512;
/// Time limit for counting the entries of a directory that is too large to sort. If counting takes longer,
/// the listing has no total.
const COUNT_MAX: Duration = Duration::from_secs(2);
const CONCURRENT_STATS: usize = 16;

pub(super) fn routes() -> Routes {
    Routes::new().route("/files", get(list))
}

#[derive(Deserialize)]
struct ListingQuery {
    path: Path,
    at: Option<Instant>,
    #[serde(default)]
    deleted: bool,
    #[serde(default)]
    prefix: EncodedName,
    #[serde(default)]
    after: EncodedName,
    limit: Option<usize>,
    sort: Option<Sort>,
    #[serde(default)]
    descending: bool,
}

#[derive(Serialize)]
struct ListingResponse {
    path: Path,
    at: Instant,
    role: &'static str,
    entries: Vec<ListingRow>,
    next: Option<EncodedName>,
    sorted: bool,
    total: Option<usize>,
    directories: Option<usize>,
}

/// The entries selected for one response.
struct SelectedEntries {
    entries: Vec<Found>,
    next: Option<Bytes>,
    /// The instant that was listed.
    at: Time,
    /// The number of entries on all pages. It is not always counted for an unsorted listing.
    total: Option<usize>,
    directories: Option<usize>,
}

/// The directory that a request lists.
struct ListedDirectory<'a> {
    view: View,
    directory: InodeId,
    query: &'a ListingQuery,
}

#[derive(Serialize)]
struct ListingRow {
    name: String,
    path: Path,
    kind: &'static str,
    size: Option<u64>,
    modified_at: Option<Instant>,
    created_at: Instant,
    died_at: Option<Instant>,
    deleted: bool,
    moved: bool,
    restored: bool,
    replaced: bool,
    by: Option<String>,
    at: Option<Instant>,
    preview: Option<&'static str>,
    version: Option<String>,
}

/// A directory entry, and the user who deleted or replaced it.
type Found = (Entry, Option<String>);

/// A page of entries, with one entry per name.
#[derive(Default)]
struct EntriesByName {
    entries: BTreeMap<Bytes, Found>,
    /// The last name that the page covers. `None` means that it covers all remaining names.
    end: Option<Bytes>,
}

async fn list(caller: DashboardCaller, Params(query): Params<ListingQuery>) -> Result<Json<ListingResponse>> {
    let client = &caller.client;
    let Path(path) = &query.path;
    let view = client.at(Instant::or_now(query.at));
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let directory = view.directory(path).await?.inode();
    let source = ListedDirectory { view, directory, query: &query };
    let sorted = source.sorted(limit).await?;
    let is_sorted = sorted.is_some();
    let SelectedEntries { entries, next, at, total, directories } = match sorted {
        Some(sorted) => sorted,
        None => source.by_name(query.after.0.clone(), limit).await?,
    };
    let role = role_name(role_in(&caller, directory).await);
    let directory = client.names_in(directory, path.to_string())?;
    let rows = entries.into_iter().map(|found| row(client, &directory, path, found, at, query.at));
    let entries = stream::iter(rows.collect::<Vec<_>>()).buffered(CONCURRENT_STATS).collect().await;
    Ok(Json(ListingResponse {
        path: query.path.clone(),
        at: Instant(at),
        role,
        entries,
        next: next.map(EncodedName),
        sorted: is_sorted,
        total,
        directories,
    }))
}

/// Returns the caller's role in a directory, which determines the buttons that the page offers. Falls back to
/// the caller's cluster role.
async fn role_in(caller: &DashboardCaller, directory: InodeId) -> Role {
    let who = &caller.who;
    if who.highest_role() == who.role() {
        return who.role();
    }
    who.caller().role_in(&caller.client.areas_of(directory).await.unwrap_or_default())
}

impl ListedDirectory<'_> {
    async fn by_name(&self, after: Bytes, limit: usize) -> Result<SelectedEntries> {
        let mut chosen = self.read(after, limit).await?;
        self.add_attributes(&mut chosen.entries).await?;
        let ListingQuery { sort, at, deleted, prefix, after, .. } = self.query;
        if sort.is_some() && at.is_none() && !deleted && prefix.0.is_empty() && after.0.is_empty() {
            let counted = tokio::time::timeout(COUNT_MAX, self.count()).await;
            (chosen.total, chosen.directories) = counted.ok().and_then(Result::ok).unzip();
        }
        Ok(chosen)
    }

    /// Counts the directory's current entries, and the subdirectories among them. Usage totals provide both
    /// numbers without reading the file entries.
    async fn count(&self) -> Result<(usize, usize)> {
        let census = self.view.client().census().await?;
        let all = census.usage(self.directory).await?.entries();
        let mut children = census.children(self.directory).await?;
        children.retain(|child| !child.is_deleted);
        let deeper: u64 = children.iter().map(|child| child.usage.entries()).sum();
        Ok((all.saturating_sub(deeper) as usize, children.len()))
    }

    /// Returns a sorted page, or `None` if no order was requested or the directory has too many names.
    async fn sorted(&self, limit: usize) -> Result<Option<SelectedEntries>> {
        let after = &self.query.after.0;
        let is_sortable = after.is_empty() || sorted::is_cursor(after);
        let Some(by) = self.query.sort.filter(|_| is_sortable) else { return Ok(None) };
        let SelectedEntries { entries: mut all, next, at, .. } =
            self.read(Bytes::new(), sorted::NAMES_MAX).await?;
        match next {
            None => {}
            Some(_) if after.is_empty() => return Ok(None),
            Some(_) => {
                return Err(
                    ApiErrorCode::Refused.with("the directory has grown too large to sort: load it again")
                );
            }
        }
        let total = Some(all.len());
        let directories = Some(all.iter().filter(|(entry, _)| entry.target.is_directory()).count());
        if by != Sort::Name {
            self.add_attributes(&mut all).await?;
        }
        let (mut entries, next) =
            ListingOrder { by, descending: self.query.descending }.page(all, after, limit)?;
        self.add_attributes(&mut entries).await?;
        Ok(Some(SelectedEntries { entries, next, at, total, directories }))
    }

    /// Reads a page of entries in name order, with only the attributes that the directory's own shard stores.
    async fn read(&self, after: Bytes, limit: usize) -> Result<SelectedEntries> {
        let ListedDirectory { view, directory, query } = self;
        let client = view.client();
        let prefix = query.prefix.0.clone();
        let options = ListOptions { prefix, after, attributes: true, ..ListOptions::default() };
        let paged = ListOptions { page: limit.min(LIMIT_MAX) as u32, ..options.clone() };
        let mut page = living(view, *directory, paged, limit).await?;
        let at = query.at.map_or_else(|| client.now(), |at| at.0);
        if query.deleted || query.at.is_some() {
            match deaths(client, *directory, options, at, page.end.as_ref()).await {
                // In the ancestors of a granted directory, a user may list only current entries, not deleted
                // ones.
                Err(error) if error.code == ApiErrorCode::Forbidden => {}
                deaths => page.merge(deaths?, at, query.deleted),
            }
        }
        page.truncate(limit);
        let entries = page.entries.into_values().collect();
        Ok(SelectedEntries { entries, next: page.end, at, total: None, directories: None })
    }

    /// Fetches missing attributes from other shards. Entries whose stat is refused are left without
    /// attributes.
    async fn add_attributes(&self, entries: &mut [Found]) -> Result<()> {
        let lacking = entries.iter_mut().map(|(entry, _)| entry).filter(|entry| entry.metadata.is_none());
        let stats = lacking.map(|entry| self.stat(entry)).collect::<Vec<_>>();
        stream::iter(stats).buffer_unordered(CONCURRENT_STATS).try_collect().await
    }

    async fn stat(&self, entry: &mut Entry) -> Result<()> {
        // A deleted name is shown with its last attributes.
        let at = entry.died_at.map(|died_at| Instant::before(died_at).0);
        let at = at.filter(|at| self.view.time().is_unset() || *at < self.view.time());
        let view = at.map_or_else(|| self.view.clone(), |at| self.view.client().at(at));
        match view.stat_inode(entry.target).await {
            Ok(found) => entry.metadata = Some(Metadata { xattrs: Vec::new(), ..found }),
            Err(error) if error.refusal().is_some() => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}

/// Drops the entry's data that the listing does not show. The name is copied, because the original would keep
/// the shard's whole reply in memory.
fn slim(entry: Entry) -> Entry {
    let metadata = entry.metadata.map(|metadata| Metadata { xattrs: Vec::new(), ..metadata });
    Entry { name: Bytes::copy_from_slice(&entry.name), metadata, ..entry }
}

async fn living(
    view: &View,
    directory: InodeId,
    options: ListOptions,
    limit: usize,
) -> Result<EntriesByName> {
    let mut listing = view.list_inode(directory, options).without_asking_others();
    let mut page = EntriesByName::default();
    while page.entries.len() < limit
        && let Some(entries) = listing.next_page().await?
    {
        page.entries.extend(
            entries
                .into_iter()
                .map(slim)
                .map(|entry| (entry.name.clone(), (Entry { died_at: None, ..entry }, None))),
        );
    }
    listing.check_whole()?;
    page.end = page.entries.keys().next_back().filter(|_| !listing.has_ended()).cloned();
    Ok(page)
}

/// Returns, for each name up to `until`, the last deleted entry that was created at or before the instant
/// `at`.
async fn deaths(
    client: &Client,
    directory: InodeId,
    options: ListOptions,
    at: Time,
    until: Option<&Bytes>,
) -> Result<EntriesByName> {
    let options = ListOptions { dead: true, ..options };
    let list = |after| {
        client.list_inode(directory, ListOptions { after, ..options.clone() }).without_asking_others()
    };
    let mut after = options.after.clone();
    let mut page = EntriesByName::default();
    for _ in 0..DEAD_PAGES_MAX {
        let mut listing = list(after.clone());
        let mut entries = listing.next_page_with_logins().await?.unwrap_or_default();
        if !listing.has_ended()
            && let Some(last) = entries.last().map(|(entry, _)| entry.name.clone())
        {
            // The deleted entries of the last name may continue on the next page.
            entries.retain(|(entry, _)| entry.name != last);
            after = entries.last().map_or_else(|| last.clone(), |(entry, _)| entry.name.clone());
            if entries.is_empty() {
                entries.extend(recent_death(client, directory, last, at).await?);
            }
        }
        let earlier = entries.into_iter().filter(|(entry, _)| entry.created_at <= at);
        page.entries.extend(earlier.map(|found| (found.0.name.clone(), found)));
        if listing.has_ended() || until.is_some_and(|until| after >= until) {
            return Ok(page);
        }
    }
    Ok(EntriesByName { end: Some(after), ..page })
}

/// Does the same lookup as [`deaths`] for a single name, which may have been deleted millions of times.
async fn recent_death(client: &Client, directory: InodeId, name: Bytes, at: Time) -> Result<Option<Found>> {
    let mut versions = client.names_in(directory, String::new())?.versions(&name).await?;
    for _ in 0..VERSIONS_MAX {
        let Some(version) = versions.next().await? else { break };
        if version.created_at <= at {
            let eggs_client::Version { target, created_at, died_at, owned, metadata, ended_by, .. } = version;
            return Ok(died_at
                .is_some()
                .then_some((Entry { name, target, created_at, died_at, owned, metadata }, ended_by)));
        }
    }
    Ok(None)
}

impl EntriesByName {
    /// Notes which listed entries were deleted after `at`, and adds the names that were already deleted at
    /// `at`.
    fn merge(&mut self, deaths: EntriesByName, at: Time, with_deleted: bool) {
        self.end = [self.end.take(), deaths.end].into_iter().flatten().min();
        for (name, (death, by)) in deaths.entries {
            let was_gone = death.died_at.is_some_and(|died_at| died_at <= at);
            match self.entries.get_mut(&name) {
                Some((living, ended_by)) if !was_gone => {
                    living.died_at = death.died_at;
                    living.owned = death.owned;
                    *ended_by = by;
                }
                None if was_gone && with_deleted => drop(self.entries.insert(name, (death, by))),
                _ => {}
            }
        }
    }

    fn truncate(&mut self, limit: usize) {
        let end = self.end.clone();
        self.entries.retain(|name, _| end.as_ref().is_none_or(|end| name <= end));
        if let Some(first_beyond) = self.entries.keys().nth(limit).cloned() {
            self.entries.split_off(&first_beyond);
            self.end = self.entries.keys().next_back().cloned();
        }
    }
}

/// Returns what happened to a deleted entry, such as a move or a deletion, or `None` if that is not known.
async fn went(directory: &Directory, entry: &Entry) -> Option<Went> {
    let mut versions = directory.versions(&entry.name).await.ok()?;
    for _ in 0..VERSIONS_MAX {
        let version = versions.next().await.ok()??;
        if version.died_at == entry.died_at {
            return version.went;
        }
    }
    None
}

async fn row(
    client: &Client,
    directory: &Directory,
    path: &ClusterPath,
    (entry, by): Found,
    at: Time,
    asked: Option<Instant>,
) -> ListingRow {
    let kind = kind_of(entry.target);
    let gone_at = entry.died_at.filter(|died_at| *died_at <= at);
    let is_replaced =
        entry.died_at.is_some() && asked.is_some() && directory.lookup(&entry.name).await.is_ok();
    // Neither a restored entry nor a moved entry still owns its inode. Only the entry's version record
    // distinguishes the two cases.
    let went = if is_replaced && !entry.owned { went(directory, &entry).await } else { None };
    let metadata = match entry.metadata {
        None if kind != "directory" => client.stat_inode(entry.target).await.ok(),
        metadata => metadata,
    };
    ListingRow {
        name: escape(&entry.name),
        path: Path(path.join(&entry.name)),
        kind,
        size: metadata.as_ref().filter(|_| kind != "directory").map(|metadata| metadata.size),
        modified_at: metadata.as_ref().and_then(Instant::modified),
        created_at: Instant(entry.created_at),
        died_at: entry.died_at.map(Instant),
        deleted: gone_at.is_some(),
        moved: entry.died_at.is_some() && !entry.owned && matches!(went, None | Some(Went::To(_))),
        restored: matches!(went, Some(Went::Deleted | Went::Elsewhere)),
        replaced: is_replaced,
        by,
        at: gone_at.map(Instant::before).or(asked),
        preview: preview(&entry.name).filter(|_| kind == "file"),
        version: metadata.as_ref().filter(|_| kind == "file").map(media::version),
    }
}
