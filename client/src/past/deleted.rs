//! Deleted names: listing the deaths (deletions) of a name, and undeleting.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, ShardError, Time, pb};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};

use crate::Client;
use crate::connection::link_count::mark;
use crate::error::{ClientError, Refusal, Result};
use crate::names::by_path::{check_directory, check_name, done, link_reply};
use crate::names::listing::Listing;
use crate::names::path::ParsedPath;
use crate::names::removals::{REMOVAL_BEGAN, removal_start_time};
use crate::names::walk::{PathWalkOptions, WalkStart};
use crate::totals::quota::CLAIMS_AT_ONCE;
use crate::types::{AttributeChanges, Death, Entry, ListOptions, Resolved};

/// A removal that was interrupted and restarted within this time counts as one removal.
const REMOVAL_RESUME_WINDOW: Duration = Duration::from_secs(3600);
/// Maximum gap between deletions that count as part of the same recursive removal
/// ([`Client::removal_began`]).
const REMOVAL_GAP_MAX: Duration = Duration::from_secs(60);

impl Death {
    /// Converts a deleted entry of `directory` to a deletion record. Returns `None` for a live entry.
    pub fn of(directory: InodeId, entry: &Entry) -> Option<Death> {
        Some(Death {
            directory,
            name: entry.name.clone(),
            target: entry.target,
            created_at: entry.created_at,
            died_at: entry.died_at?,
            owned: entry.owned,
        })
    }

    /// Returns whether the entry existed at the instant `at`.
    pub fn was_there(&self, at: Time) -> bool {
        self.created_at <= at && at < self.died_at
    }

    fn undelete(&self, new_name: &Bytes) -> write_op::Op {
        write_op::Op::Undelete(pb::Undelete {
            directory: self.directory.0,
            name: self.name.clone(),
            died_at: self.died_at.0,
            target: self.target.0,
            new_name: new_name.clone(),
        })
    }
}

/// # Deleted names
impl Client {
    /// Lists every death (deletion or replacement) of the last component of a path, oldest first. A file that
    /// is replaced constantly can have millions. The parent directories are resolved at the instant `at`, or
    /// in the present if `at` is unset.
    ///
    /// # Errors
    /// Fails if the parent directory did not exist at that instant. A name that was never deleted or replaced
    /// is not an error.
    pub async fn list_deaths(&self, path: impl AsRef<[u8]>, at: Time) -> Result<Deaths> {
        let (directory, name, _) = self.place_of(path.as_ref(), at).await?;
        Ok(self.list_deaths_in(directory, name))
    }

    /// Like [`Client::list_deaths`], for a name in `directory`, which may itself be deleted.
    pub fn list_deaths_in(&self, directory: InodeId, name: Bytes) -> Deaths {
        let options = ListOptions { dead: true, prefix: name.clone(), ..ListOptions::default() };
        Deaths { listing: self.list_inode(directory, options), name }
    }

    /// Returns the directory that contained the last component of a path at the instant `at`, that component,
    /// and the human-readable path.
    pub(crate) async fn place_of(&self, path: &[u8], at: Time) -> Result<(InodeId, Bytes, String)> {
        let path = ParsedPath::parse(path)?;
        let what = path.to_string();
        let Some((parent, name)) = path.split() else {
            return Err(ClientError::of(ShardError::IsRoot, what));
        };
        check_name(&name, &what)?;
        let want = PathWalkOptions { follow: true, ..PathWalkOptions::default() };
        let (walked, _) = self.at(at).find(parent, want).await.map_err(|error| error.on(&what))?;
        check_directory(walked.inode, &what)?;
        Ok((walked.inode, name, what))
    }

    /// Returns the deletion that an undelete of `path` should undo. If `at` is set, this is the deletion of
    /// the entry that existed at that instant. Otherwise it is the newest deleted entry that still owns its
    /// inode.
    ///
    /// # Errors
    /// - `NotFound` if nothing was deleted at this path.
    /// - `NotOwned` if the inode was moved away, or has been undeleted since.
    /// - `Exists` if the entry is still alive.
    pub async fn death_of(&self, path: impl AsRef<[u8]>, at: Time) -> Result<Death> {
        let path = path.as_ref();
        let what = String::from_utf8_lossy(path).into_owned();
        let mut deaths = self.list_deaths(path, at).await?;
        let mut found: Option<Death> = None;
        while let Some(death) = deaths.next().await? {
            let is_it = if at.is_unset() {
                death.owned || found.as_ref().is_none_or(|found| !found.owned)
            } else {
                death.was_there(at)
            };
            found = if is_it { Some(death) } else { found };
        }
        let Some(death) = found else {
            if at.is_unset() {
                return Err(self.no_death(deaths.directory(), deaths.name, &what).await);
            }
            // Either the entry existed and was never deleted, or history has no entry of that name.
            self.at(at).lookup(path).await?;
            return Err(ClientError::refused(
                Refusal::Exists,
                "it has not been deleted since that time",
                &what,
            ));
        };
        if !death.owned {
            return Err(ClientError::of(ShardError::NotOwned, &what));
        }
        Ok(death)
    }

    /// Returns the most recent deletion of a directory, whatever path it had. This reads all deleted entries
    /// of its last parent.
    ///
    /// # Errors
    /// `NotFound` if the directory was purged, or has never lost a name.
    #[doc(hidden)]
    pub async fn last_death(&self, directory: InodeId) -> Result<Death> {
        let what = format!("inode {directory}");
        check_directory(directory, &what)?;
        let missing =
            || ClientError::refused(Refusal::NotFound, "no deletion of it is recorded in history", &what);
        let mut parent = self.last_parent(directory).await?;
        if parent.is_null() {
            // A directory that was undeleted forgets its former parents after a while.
            parent = self.stat_inode(directory).await?.parent.unwrap_or(InodeId::NULL);
        }
        if parent.is_null() {
            return Err(missing());
        }
        let mut listing = self.list_inode(parent, ListOptions { dead: true, ..ListOptions::default() });
        let mut last = None;
        while let Some(page) = listing.next_page().await? {
            let entries = page.iter().filter(|entry| entry.target == directory);
            let deaths = entries.filter_map(|entry| Death::of(parent, entry));
            last = deaths.chain(last).max_by_key(|death| death.died_at);
        }
        last.ok_or_else(missing)
    }

    /// Builds the error for a name that has no recorded deletions. If its deletions may have been purged or
    /// garbage collected, the error also states since when history is complete.
    async fn no_death(&self, directory: InodeId, name: Bytes, what: &str) -> ClientError {
        let reason = "no entry with that name was deleted here";
        // Probe the first nanosecond of 1970, when no names existed. A directory that has lost history
        // rejects that instant, and reports the earliest instant for which it can answer.
        let want = PathWalkOptions { at: Time::ZERO.next(), ..PathWalkOptions::default() };
        match self.walk(&WalkStart::at(directory), ParsedPath { names: vec![name] }, want, what).await {
            Err(ClientError::Refused { kind: Refusal::Other, reason: lost, .. }) => {
                ClientError::refused(Refusal::NotFound, format_args!("{reason}; {lost}"), what)
            }
            Err(error) if error.refusal().is_none() => error,
            _ => ClientError::refused(Refusal::NotFound, reason, what),
        }
    }

    /// Restores the target of the deleted entry `death` under an unused name. The target is alive again from
    /// now on. A directory is restored empty, but keeps its deleted entries. Returns when the new name was
    /// created.
    ///
    /// # Errors
    /// - `NotOwned` if the target was moved away, or has been undeleted since.
    /// - `Exists` if the name is taken.
    /// - `NotFound` if the target was purged, or `directory` itself was removed.
    /// - `PermissionDenied` if the undelete would take locked versions away from their paths.
    pub async fn undelete(&self, death: &Death, directory: InodeId, name: impl AsRef<[u8]>) -> Result<Time> {
        let what = String::from_utf8_lossy(name.as_ref()).into_owned();
        let new_name = Bytes::copy_from_slice(check_name(name.as_ref(), &what)?);
        self.check_may_undelete(death, directory, &new_name)
            .await
            .map_err(|error| not_there(error, &what))?;
        let quotas = self.quotas_above(directory).await?;
        let _claim = self.admit_undelete(&quotas, death.target, (directory, &new_name)).await?;
        let undeleted = if death.directory == directory && !death.target.is_directory() {
            let result = self.shared.write_one(directory, death.undelete(&new_name)).await?;
            link_reply(result, &what).map(|(reply, _)| Time(reply.created_at))
        } else {
            let op = pb::UndeleteInode {
                directory: death.directory.0,
                name: death.name.clone(),
                died_at: death.died_at.0,
                target: death.target.0,
                new_directory: directory.0,
                new_name,
            };
            let reply = self.shared.transact(op, &what).await;
            let marks = reply.iter().map(|reply| mark(death.target.0, true, reply.created_at)).collect();
            self.shared.mark_links(directory.shard(), marks).await;
            reply.map(|reply| Time(reply.created_at))
        };
        undeleted.map_err(|error| not_there(error, &what))
    }

    /// Restores files and links of one directory under their former names, in batched requests. The results
    /// are in the order of `deaths`.
    pub fn undelete_many<'a>(
        &'a self,
        directory: InodeId,
        deaths: &'a [Death],
    ) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            let quotas = match self.quotas_above(directory).await {
                Ok(quotas) => quotas,
                Err(error) => return deaths.iter().map(|_| Err(error.clone())).collect(),
            };
            let admit = deaths
                .iter()
                .map(|death| self.admit_undelete(&quotas, death.target, (directory, &death.name)));
            let claims: Vec<_> =
                stream::iter(admit.collect::<Vec<_>>()).buffered(CLAIMS_AT_ONCE).collect().await;
            let admitted = deaths.iter().zip(&claims).filter(|(_, claim)| claim.is_ok());
            let admitted = admitted.map(|(death, _)| death.clone()).collect::<Vec<_>>();
            let mut undeleted =
                self.batch(directory, &admitted, |death| death.undelete(&death.name)).await.into_iter();
            let mut next = |_| undeleted.next().unwrap_or_else(|| Err(ClientError::other_reply("write")));
            claims.into_iter().map(|claim| claim.and_then(&mut next)).collect()
        })
    }

    pub(super) async fn batch(
        &self,
        directory: InodeId,
        deaths: &[Death],
        op: impl Fn(&Death) -> write_op::Op,
    ) -> Vec<Result<()>> {
        let answer = |death: &Death, result| done(result, &String::from_utf8_lossy(&death.name));
        self.shared.write_each(directory.shard(), deaths, op, answer).await
    }

    /// Records the start of the recursive removal of a directory, for [`Client::removal_began`]. Call this
    /// before removing anything.
    #[doc(hidden)]
    pub async fn begin_removal(&self, directory: &Resolved) -> Result<()> {
        // The latest time received from the cluster precedes all requests that are sent from here on.
        let now = self.shared.latest_server_time();
        let before = removal_start_time(&directory.metadata, directory.created_at..=now);
        if before.is_some_and(|before| now.since(before) < REMOVAL_RESUME_WINDOW) {
            return Ok(());
        }
        let set_xattrs = vec![(Bytes::from_static(REMOVAL_BEGAN), now.0.to_string().into())];
        let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
        self.set_attributes_inode(directory.inode, changes).await
    }

    /// Clears the directory's "removal in progress" mark if the removal began no later than `began`, unless
    /// the directory has been removed by now.
    pub(crate) async fn cancel_removal(&self, directory: InodeId, began: Time) -> Result<()> {
        let metadata = self.stat_inode(directory).await?;
        if metadata.parent.is_none_or(InodeId::is_null)
            || removal_start_time(&metadata, Time::ZERO..=began).is_none()
        {
            return Ok(());
        }
        let remove_xattrs = vec![Bytes::from_static(REMOVAL_BEGAN)];
        self.set_attributes_inode(
            directory,
            AttributeChanges { remove_xattrs, ..AttributeChanges::default() },
        )
        .await
    }

    /// Returns the start of the recursive removal that ended with this deletion of a directory. If the start
    /// was not recorded ([`Client::begin_removal`]), it is estimated by going back in time from that
    /// deletion: the last deletions of the names in and below the directory belong to one removal as long as
    /// they follow one another within a minute.
    #[doc(hidden)]
    pub async fn removal_began(&self, death: &Death) -> Result<Time> {
        let metadata = self.stat_inode(death.target).await?;
        if let Some(began) = removal_start_time(&metadata, death.created_at..=death.died_at) {
            return Ok(began);
        }
        // Keep the ancestors on an explicit stack, because a tree can be too deep for recursion.
        let mut above = Vec::new();
        let mut here = self.removal_of(death.target, death.died_at).await?;
        loop {
            if let Some((died_at, directory)) = here.next_directory() {
                let below = self.removal_of(directory, died_at).await?;
                above.push(std::mem::replace(&mut here, below));
            } else if let Some(parent) = above.pop() {
                let began = here.began;
                here = parent;
                here.began = here.began.min(began);
            } else {
                return Ok(here.began);
            }
        }
    }

    /// Returns the directory at a path, and the start and end of the last removal from which it was restored.
    /// Some entries that were removed with it may not have been restored. Returns `None` if it was never
    /// removed, or if the start of the removal is unknown.
    #[doc(hidden)]
    pub async fn undone_removal(&self, path: impl AsRef<[u8]>) -> Result<Option<(InodeId, Time, Time)>> {
        let directory = self.stat(path.as_ref()).await?;
        // Skip files, whose names can have millions of deleted entries.
        if !directory.is_directory() {
            return Ok(None);
        }
        let mut deaths = self.list_deaths(path, Time::ZERO).await?;
        let mut removal = None;
        while let Some(death) = deaths.next().await? {
            if death.target == directory.inode {
                let said = removal_start_time(&directory, death.created_at..=death.died_at);
                removal = said.map(|began| (directory.inode, began, death.died_at)).or(removal);
            }
        }
        Ok(removal)
    }

    /// Collects the last deletion of each name in a directory that was itself removed at `died_at`.
    async fn removal_of(&self, directory: InodeId, died_at: Time) -> Result<RemovalTrace> {
        let options = ListOptions { dead: true, until: died_at.next(), ..ListOptions::default() };
        let mut listing = self.list_inode(directory, options);
        let mut last = LastDeaths::new(directory);
        let mut deaths = Vec::new();
        let mut take = |death: Death| {
            if death.owned {
                deaths.push((death.died_at, death.target));
            }
        };
        while let Some(page) = listing.next_page().await? {
            page.iter().filter_map(|entry| last.next(entry)).for_each(&mut take);
        }
        last.end().into_iter().for_each(&mut take);
        // Names that have since been purged or collected may have been the first to be deleted.
        let lost = self.last_lost_death(directory).await?;
        if !lost.is_unset() {
            deaths.push((lost, InodeId::NULL));
        }
        deaths.sort_unstable();
        Ok(RemovalTrace { deaths, began: died_at })
    }
}

/// The state of one directory while its removal is traced back in time.
#[derive(Debug)]
struct RemovalTrace {
    /// The deletions that have not been examined yet, oldest first.
    deaths: Vec<(Time, InodeId)>,
    /// The earliest known start of the removal.
    began: Time,
}

impl RemovalTrace {
    /// Goes back in time to the next subdirectory that was deleted as part of the removal. Returns `None`
    /// once there is a gap of more than a minute between deletions.
    fn next_directory(&mut self) -> Option<(Time, InodeId)> {
        while let Some((died_at, target)) = self.deaths.pop() {
            if self.began.since(died_at) > REMOVAL_GAP_MAX {
                self.deaths.clear();
                return None;
            }
            self.began = self.began.min(died_at);
            if target.is_directory() {
                return Some((died_at, target));
            }
        }
        None
    }
}

/// The deletions and replacements (deaths) of one name, oldest first.
#[derive(Debug)]
pub struct Deaths {
    listing: Listing,
    name: Bytes,
}

impl Deaths {
    /// Returns the directory that contains or contained the name.
    pub fn directory(&self) -> InodeId {
        self.listing.directory()
    }

    /// See [`Listing::with_markers`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_markers(self) -> Deaths {
        Deaths { listing: self.listing.with_markers(), ..self }
    }

    pub async fn next(&mut self) -> Result<Option<Death>> {
        // The listing is by prefix, but longer names sort after the exact name.
        let entry = match self.listing.next().await {
            // The top directory of an access area has its name in a parent that the area's users may only
            // traverse, not list.
            Err(error) if error.is_outside_grants() => None,
            entry => entry?.filter(|entry| entry.name == self.name),
        };
        Ok(entry.and_then(|entry| Death::of(self.listing.directory(), &entry)))
    }
}

/// Finds the entry that was last deleted or replaced under each name, in a listing of deleted entries.
#[derive(Debug)]
pub struct LastDeaths {
    directory: InodeId,
    last: Option<Death>,
}

impl LastDeaths {
    pub fn new(directory: InodeId) -> LastDeaths {
        LastDeaths { directory, last: None }
    }

    /// Processes the next entry. If its name differs from the previous entry's, returns the last deletion of
    /// the previous name.
    pub fn next(&mut self, entry: &Entry) -> Option<Death> {
        let before = self.last.take();
        self.last = Death::of(self.directory, entry);
        before.filter(|before| before.name != entry.name)
    }

    /// Returns the last deletion of the final name in the listing.
    pub fn end(&mut self) -> Option<Death> {
        self.last.take()
    }
}

fn not_there(error: ClientError, what: &str) -> ClientError {
    if error.is_not_found() {
        let reason = "it was purged, or the directory for it was deleted";
        return ClientError::refused(Refusal::NotFound, reason, what);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::{InodeType, ShardId};

    #[test]
    fn search_for_start_of_recursive_delete_stops_at_a_one_minute_gap() {
        let second = 1_000_000_000;
        let [file, directory] =
            [InodeType::File, InodeType::Directory].map(|kind| InodeId::new(kind, ShardId(1), 7));
        let at = |seconds: u64| Time(seconds * second);
        let deaths = vec![(at(10), directory), (at(100), file), (at(150), directory), (at(200), file)];
        let mut removal = RemovalTrace { deaths, began: at(210) };
        assert_eq!(removal.next_directory(), Some((at(150), directory)));
        assert_eq!(removal.next_directory(), None);
        assert_eq!(removal.began, at(100));
        assert_eq!(removal.next_directory(), None, "it has ended");
    }
}
