//! Deleted names: the deaths of a name, and bringing back what died.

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
use crate::names::path::Path;
use crate::names::removals::{REMOVAL_BEGAN, said_to_begin};
use crate::names::walk::{Start, Want};
use crate::totals::quota::CLAIMS_AT_ONCE;
use crate::types::{AttributeChanges, Death, Entry, ListOptions, Resolved};

/// A removal that was interrupted and begun again within this time counts as one removal.
const BROKEN_OFF: Duration = Duration::from_secs(3600);
/// Deaths no further apart than this are of one removal ([`Client::removal_began`]).
const ONE_REMOVAL: Duration = Duration::from_secs(60);

impl Death {
    /// `None` if the entry is of a living map.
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

    /// Whether the name was there at that instant.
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
    /// Every death of the last name of a path, oldest first. A file that is replaced all the time has millions. The directories on
    /// the way are those at the instant `at`; unset is now.
    ///
    /// # Errors
    /// There was no such directory then. If nothing died there, that is not an error.
    pub async fn list_deaths(&self, path: impl AsRef<[u8]>, at: Time) -> Result<Deaths> {
        let (directory, name, _) = self.place_of(path.as_ref(), at).await?;
        let options = ListOptions { dead: true, prefix: name.clone(), ..ListOptions::default() };
        Ok(Deaths { listing: self.list_inode(directory, options), name })
    }

    /// The directory in which the last name of a path was at the instant `at`, that name, and the path for people.
    pub(crate) async fn place_of(&self, path: &[u8], at: Time) -> Result<(InodeId, Bytes, String)> {
        let path = Path::parse(path)?;
        let what = path.to_string();
        let Some((parent, name)) = path.split() else {
            return Err(ClientError::of(ShardError::IsRoot, what));
        };
        check_name(&name, &what)?;
        let want = Want { follow: true, ..Want::default() };
        let (walked, _) = self.at(at).find(parent, want).await.map_err(|error| error.on(&what))?;
        check_directory(walked.inode, &what)?;
        Ok((walked.inode, name, what))
    }

    /// The death that undeleting a path should undo. With `at`, it is the death of what was there at that
    /// instant. Otherwise it is the newest death that still owns what died.
    ///
    /// # Errors
    /// `NotFound`: nothing died there. `NotOwned`: what was there was moved away, or undeleted since.
    /// `Exists`: it lives.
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
            // It was there and never died, or the past has nothing of that name.
            self.at(at).lookup(path).await?;
            return Err(ClientError::refused(Refusal::Exists, "it was not deleted since then", &what));
        };
        if !death.owned {
            return Err(ClientError::of(ShardError::NotOwned, &what));
        }
        Ok(death)
    }

    /// The last death of a directory, whatever path it had. This reads all dead entries of its last parent.
    ///
    /// # Errors
    /// `NotFound`: it was purged, or has never lost a name.
    #[doc(hidden)]
    pub async fn last_death(&self, directory: InodeId) -> Result<Death> {
        let what = format!("inode {directory}");
        check_directory(directory, &what)?;
        let missing = || ClientError::refused(Refusal::NotFound, "history has no deletion of it", &what);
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

    /// The refusal for a name of which there is no death. Its deaths may have been purged or collected. Then the refusal also says
    /// since when none are missing.
    async fn no_death(&self, directory: InodeId, name: Bytes, what: &str) -> ClientError {
        let reason = "nothing of that name was deleted here";
        // There were no names in the first nanosecond of 1970. But a directory that has lost names refuses that instant, and says which
        // is the first that it can answer for.
        let want = Want { at: Time::ZERO.next(), ..Want::default() };
        match self.walk(&Start::at(directory), Path { names: vec![name] }, want, what).await {
            Err(ClientError::Refused { kind: Refusal::Other, reason: lost, .. }) => {
                ClientError::refused(Refusal::NotFound, format_args!("{reason}; {lost}"), what)
            }
            Err(error) if error.refusal().is_none() => error,
            _ => ClientError::refused(Refusal::NotFound, reason, what),
        }
    }

    /// Brings back what died, under a name that is free: the target of the death lives again from now on. A
    /// directory comes back empty, with its dead entries. Returns when the new name was made.
    ///
    /// # Errors
    /// `NotOwned`: it was moved away, or undeleted since. `Exists`: the name is taken. `NotFound`: it was
    /// purged, or `directory` itself was removed. `PermissionDenied`: it would take locked versions away from their paths.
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

    /// Brings back many files and links of one directory under the names they had, many in one request. The
    /// results are in the order of the deaths.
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

    /// Records when the removal of a directory and all that is in it begins, for [`Client::removal_began`].
    /// Call it before anything is removed.
    #[doc(hidden)]
    pub async fn begin_removal(&self, directory: &Resolved) -> Result<()> {
        // What was heard just now is earlier than all that is asked for from here on.
        let now = self.shared.heard();
        let before = said_to_begin(&directory.metadata, directory.created_at..=now);
        if before.is_some_and(|before| now.since(before) < BROKEN_OFF) {
            return Ok(());
        }
        let set_xattrs = vec![(Bytes::from_static(REMOVAL_BEGAN), now.0.to_string().into())];
        let changes = AttributeChanges { set_xattrs, ..AttributeChanges::default() };
        self.set_attributes_inode(directory.inode, changes).await
    }

    /// Takes back a removal that began no later than `began`, unless the directory is gone by now.
    pub(crate) async fn cancel_removal(&self, directory: InodeId, began: Time) -> Result<()> {
        let metadata = self.stat_inode(directory).await?;
        if metadata.parent.is_none_or(InodeId::is_null)
            || said_to_begin(&metadata, Time::ZERO..=began).is_none()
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

    /// When the removal began that ended with this death of a directory. If that was not recorded
    /// ([`Client::begin_removal`]), it is guessed: going back from that death, the last deaths of names in
    /// the directory and below that follow one another within a minute belong to one removal.
    #[doc(hidden)]
    pub async fn removal_began(&self, death: &Death) -> Result<Time> {
        let metadata = self.stat_inode(death.target).await?;
        if let Some(began) = said_to_begin(&metadata, death.created_at..=death.died_at) {
            return Ok(began);
        }
        // Trees are deeper than a stack: the directories on the way down wait here.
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

    /// The directory at a path, and when the last removal that it came back from began and ended. Some of
    /// what was removed with it may not be back. `None` if it was not removed, or if it is not known when
    /// that began.
    #[doc(hidden)]
    pub async fn undone_removal(&self, path: impl AsRef<[u8]>) -> Result<Option<(InodeId, Time, Time)>> {
        let directory = self.stat(path.as_ref()).await?;
        // A file may have died a million times under its name.
        if !directory.is_directory() {
            return Ok(None);
        }
        let mut deaths = self.list_deaths(path, Time::ZERO).await?;
        let mut removal = None;
        while let Some(death) = deaths.next().await? {
            if death.target == directory.inode {
                let said = said_to_begin(&directory, death.created_at..=death.died_at);
                removal = said.map(|began| (directory.inode, began, death.died_at)).or(removal);
            }
        }
        Ok(removal)
    }

    /// What died last under each name of a directory that died itself then.
    async fn removal_of(&self, directory: InodeId, died_at: Time) -> Result<Removal> {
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
        // Names that were purged or collected since may have been the first to go.
        let lost = self.last_lost_death(directory).await?;
        if !lost.is_unset() {
            deaths.push((lost, InodeId::NULL));
        }
        deaths.sort_unstable();
        Ok(Removal { deaths, began: died_at })
    }
}

/// A directory whose removal is followed back.
#[derive(Debug)]
struct Removal {
    /// Oldest first; those that were looked at are gone.
    deaths: Vec<(Time, InodeId)>,
    /// As far as is known.
    began: Time,
}

impl Removal {
    /// Goes back to the next directory that went with the removal; none is left when a minute passed without a death.
    fn next_directory(&mut self) -> Option<(Time, InodeId)> {
        while let Some((died_at, target)) = self.deaths.pop() {
            if self.began.since(died_at) > ONE_REMOVAL {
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

/// The deaths of one name, oldest first.
#[derive(Debug)]
pub struct Deaths {
    listing: Listing,
    name: Bytes,
}

impl Deaths {
    /// The directory in which the name is or was.
    pub fn directory(&self) -> InodeId {
        self.listing.directory()
    }

    /// As [`Listing::with_markers`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_markers(self) -> Deaths {
        Deaths { listing: self.listing.with_markers(), ..self }
    }

    pub async fn next(&mut self) -> Result<Option<Death>> {
        // Longer names that begin with it come after it.
        let entry = match self.listing.next().await {
            // The name of an area is in a directory that its users only pass through.
            Err(error) if error.is_outside_grants() => None,
            entry => entry?.filter(|entry| entry.name == self.name),
        };
        Ok(entry.and_then(|entry| Death::of(self.listing.directory(), &entry)))
    }
}

/// Finds the last death of each name in a listing of the dead: what was there before the name was replaced or
/// came back.
#[derive(Debug)]
pub struct LastDeaths {
    directory: InodeId,
    last: Option<Death>,
}

impl LastDeaths {
    pub fn new(directory: InodeId) -> LastDeaths {
        LastDeaths { directory, last: None }
    }

    /// Takes the next entry. If it has another name than the one before, returns the last death of that name.
    pub fn next(&mut self, entry: &Entry) -> Option<Death> {
        let before = self.last.take();
        self.last = Death::of(self.directory, entry);
        before.filter(|before| before.name != entry.name)
    }

    /// The last death of the last name.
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
    fn a_removal_ends_where_a_minute_passed_without_a_death() {
        let second = 1_000_000_000;
        let [file, directory] =
            [InodeType::File, InodeType::Directory].map(|kind| InodeId::new(kind, ShardId(1), 7));
        let at = |seconds: u64| Time(seconds * second);
        let deaths = vec![(at(10), directory), (at(100), file), (at(150), directory), (at(200), file)];
        let mut removal = Removal { deaths, began: at(210) };
        assert_eq!(removal.next_directory(), Some((at(150), directory)));
        assert_eq!(removal.next_directory(), None);
        assert_eq!(removal.began, at(100));
        assert_eq!(removal.next_directory(), None, "it has ended");
    }
}
