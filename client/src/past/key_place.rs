//! Finds the directories of a path that may contain versions of keys: the living directory, and any that were
//! removed, moved away or replaced.
//!
//! A bucket, or any other directory with its own versioning policy, takes its versions along when it is
//! moved. Only `publish` leaves them behind.

use bytes::Bytes;
use eggs_client_core::versions::{Place, REMOVED_MAX, Stay, Versioned, began_at};
use eggs_proto::pb::Interval;
use eggs_proto::{InodeId, Time, pb};
use futures_util::future::{BoxFuture, OptionFuture, try_join, try_join_all};

use crate::error::{Result, if_found};
use crate::internal::Internal;
use crate::names::changed::SomeNames;
use crate::types::{Death, ListOptions};
use crate::upkeep::Upkeep;
use crate::{Client, Directory, Reached};

/// Maximum number of pages of a name's deleted entries that are searched for directories. A file may have
/// been deleted a million times under the same name.
const PAGES_MAX: usize = 64;

/// The current and former directories of one path below a bucket.
#[derive(Debug, Clone)]
pub struct KeyPlace {
    /// The current and former directories at the path. If the path has no live directory, the versioning
    /// settings come from the nearest live ancestor.
    pub place: Place,
    pub living: Option<Directory>,
    pub(super) client: Client,
    /// The periods during which each directory was at the path. Empty without versioning.
    pub(super) stays: Vec<Stay>,
    /// The former directories for each component of the path.
    deaths: Vec<Vec<Death>>,
    /// The names under which directories were moved to the path or to one of its ancestors.
    arrivals: Vec<DirectoryArrival>,
}

#[derive(Debug, Clone)]
struct DirectoryArrival {
    at: u64,
    parent: InodeId,
    name: Bytes,
}

impl Directory {
    /// Finds the directories that `names` resolve to from this directory, now or in the past. Takes one round
    /// of requests for each name.
    #[doc(hidden)]
    pub fn key_place<'a>(&'a self, names: &'a [Bytes]) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let mut found = KeyPlace::of_directory(self);
            for name in names {
                found = found.below(name).await?;
            }
            Ok(found)
        })
    }

    /// Returns the directories named `name` that were removed under versioning and have not been undeleted,
    /// most recent first.
    #[doc(hidden)]
    pub fn removed_directories<'a>(&'a self, name: &'a Bytes) -> BoxFuture<'a, Result<Vec<Death>>> {
        Box::pin(async move {
            let Some(versioned) = self.versioned() else { return Ok(Vec::new()) };
            let entries = dead_directories(&self.client, self.inode, name, began_at(&versioned)).await?;
            Ok(entries.iter().filter(|entry| entry.owned).map(|entry| death(self.inode, entry)).collect())
        })
    }
}

impl<'a> Internal<'a> {
    /// Finds the directories of a path below `root`. The first component of the path is a bucket name.
    pub fn key_place(self, root: &'a Directory, names: &'a [Bytes]) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let mut found = KeyPlace::of_directory(root);
            let Some((bucket, below)) = names.split_first() else { return Ok(found) };
            let plain = KeyPlace { stays: Vec::new(), ..found.clone() }.below(bucket).await?;
            found = if plain.living.is_some() { plain } else { found.below(bucket).await? };
            for name in below {
                found = found.below(name).await?;
            }
            Ok(found)
        })
    }

    pub fn stays(self, place: &KeyPlace) -> &[Stay] {
        &place.stays
    }
}

impl KeyPlace {
    /// Creates a `KeyPlace` for directories that were never moved.
    pub(crate) fn of(client: &Client, place: &Place) -> KeyPlace {
        KeyPlace {
            place: place.clone(),
            living: None,
            client: client.clone(),
            stays: place.stays(),
            deaths: Vec::new(),
            arrivals: Vec::new(),
        }
    }

    fn of_directory(directory: &Directory) -> KeyPlace {
        let place =
            Place { versioned: directory.versioned(), living: Some(directory.inode), removed: Vec::new() };
        KeyPlace { living: Some(directory.clone()), ..KeyPlace::of(&directory.client, &place) }
    }

    /// Returns the current and former directories at the child path `name`.
    pub fn below<'a>(&'a self, name: &'a Bytes) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let (reached, former) = try_join(self.living_below(name), self.former_below(name)).await?;
            let mut found = KeyPlace { living: None, stays: Vec::new(), ..self.clone() };
            found.place = Place { versioned: self.place.versioned.clone(), ..Place::default() };
            let arrival = |parent, at| (at != 0).then(|| DirectoryArrival { at, parent, name: name.clone() });
            if let Some((parent, reached)) = self.place.living.zip(reached) {
                found.stays = self.stays_of_living(parent, name, &reached).await?;
                let of_predecessors = found.stays.iter().skip(1).map(|stay| stay.time.since);
                found.arrivals.extend(
                    of_predecessors
                        .chain([reached.key_state.arrived_at])
                        .filter_map(|at| arrival(parent, at)),
                );
                found.place.versioned = reached.directory.versioned();
                found.place.living = Some(reached.inode);
                found.living = Some(reached.directory);
            }
            let mut deaths = Vec::new();
            for FormerDirectory { parent, entry, stay } in former {
                // A directory that is being removed or undeleted concurrently may appear in both replies.
                let is_known = |known: &Stay| {
                    known.directory == stay.directory && !known.time.within(stay.time).is_empty()
                };
                if !found.stays.iter().any(is_known) {
                    found.stays.push(stay);
                    if stay.time.lasts() {
                        found.place.removed.push(stay.directory);
                    }
                    found.arrivals.extend(arrival(parent, entry.at_key().arrived_at));
                    deaths.push(death(parent, &entry));
                }
            }
            found.deaths.push(deaths);
            Ok(found)
        })
    }

    /// Extends the period that deleting a version covers in each directory (its claim) back to before the
    /// directory was moved to this path. Applies only to directories that came from an unversioned location,
    /// where no S3 key showed their files.
    pub(super) async fn claim_unversioned_times(&mut self) -> Result<()> {
        let upkeep = Upkeep::new(&self.client);
        for DirectoryArrival { at, parent, name } in &self.arrivals {
            // Do not extend the period back past an earlier move of another directory on the path, which may
            // limit the same periods.
            let earlier =
                self.arrivals.iter().map(|other| other.at).filter(|other| other < at).max().unwrap_or(0);
            if self.stays.iter().all(|stay| stay.claim.since != *at) {
                continue;
            }
            let entries = directories_named(&self.client, *parent, name, Time(*at)).await?;
            let Some(entry) = entries.iter().find(|entry| entry.created_at == *at) else { continue };
            let Some(from) = entry.came_from.as_ref().map(|from| InodeId(from.directory)) else { continue };
            if Versioned::of(&self.client.policies_of_history(from).await?).is_some() {
                continue;
            }
            let older = upkeep.older_entry(entry).await?;
            let since = older.map_or(0, |(_, older)| older.at_key().arrived_at).max(earlier);
            self.stays
                .iter_mut()
                .filter(|stay| stay.claim.since == *at)
                .for_each(|stay| stay.claim.since = since);
        }
        Ok(())
    }

    /// Returns the directories to undelete so that `directory` is alive again, topmost first. Each comes with
    /// the index of its name in the path.
    pub fn way_to(&self, mut directory: InodeId) -> Vec<(usize, Death)> {
        let mut way = Vec::new();
        for (depth, deaths) in self.deaths.iter().enumerate().rev() {
            let Some(death) = deaths.iter().find(|death| death.target == directory) else { break };
            directory = death.directory;
            way.push((depth, death.clone()));
        }
        way.reverse();
        way
    }

    async fn living_below(&self, name: &Bytes) -> Result<Option<Reached>> {
        let view = self.living.as_ref().map(|living| living.at(Time::ZERO));
        let reached =
            OptionFuture::from(view.as_ref().map(|view| view.reach(vec![name.clone()], false))).await;
        let reached = if_found(reached.transpose())?.flatten();
        Ok(reached.filter(|reached| reached.depth == 1))
    }

    /// Returns the period (stay) during which the live subdirectory `name` has been at its path. If
    /// versioning is set on that directory itself, the periods of the directories that it replaced are
    /// included.
    async fn stays_of_living(&self, parent: InodeId, name: &Bytes, reached: &Reached) -> Result<Vec<Stay>> {
        let Some(versioned) = reached.directory.versioned() else { return Ok(Vec::new()) };
        let own = reached.metadata.as_ref().and_then(|found| found.policies.as_ref()).and_then(Versioned::of);
        let above = self.stays.iter().find(|stay| stay.directory == parent && stay.time.lasts());
        if let Some(above) = above.filter(|_| own.is_none()) {
            let key_state = Some(reached.key_state);
            return Ok(Vec::from_iter(above.below(&pb::Entry {
                target: reached.inode.0,
                key_state,
                ..Default::default()
            })));
        }
        let mut stays = vec![Stay::always(reached.inode)];
        let pb::KeyState { arrived_at, was_exchanged, .. } = reached.key_state;
        // Use the attribute that names the predecessor only to distinguish `publish` from other exchanges.
        // The replaced directories are taken from the directory entries, which no writer can forge.
        let was_published = reached.metadata.as_ref().and_then(crate::Metadata::predecessor).is_some();
        if arrived_at < began_at(&versioned).0 || !was_published {
            return Ok(stays);
        }
        stays[0].time.since = if was_exchanged { arrived_at } else { 0 };
        for entry in predecessors(&self.client, parent, name, began_at(&versioned)).await? {
            let mut stay = Stay::always(InodeId(entry.target));
            let pb::KeyState { arrived_at, was_exchanged, .. } = entry.at_key();
            stay.time = Interval { since: if was_exchanged { arrived_at } else { 0 }, until: entry.died_at };
            // A replaced tree is not visible under any key while it is being removed, unless it is published
            // again.
            if stays.iter().any(|later| later.directory == stay.directory) {
                stay.claim.until = entry.died_at;
            }
            if let Some(next) = stays.last_mut() {
                next.time.since = entry.died_at;
            }
            stays.push(stay);
        }
        for stay in &mut stays {
            stay.claim.since = stay.time.since;
        }
        Ok(stays)
    }

    /// Returns the directories that formerly had `name` in any current or former directory at this path, most
    /// recent first.
    async fn former_below(&self, name: &Bytes) -> Result<Vec<FormerDirectory>> {
        let began = self.place.versioned.as_ref().map_or(Time::MAX, began_at);
        let search = |above: Stay| async move {
            let parent = above.directory;
            let since = began.max(Time(above.time.since));
            let entries = if above.time.lasts() {
                dead_directories(&self.client, parent, name, since).await?
            } else {
                directories_named(&self.client, parent, name, since).await?
            };
            let former = |entry| Some(FormerDirectory { parent, stay: above.below(&entry)?, entry });
            Result::Ok(entries.into_iter().filter_map(former).collect::<Vec<_>>())
        };
        let searches = self.stays.iter().copied().map(search).collect::<Vec<_>>();
        let mut former = try_join_all(searches).await?.into_iter().flatten().collect::<Vec<_>>();
        former.sort_by_key(|former| std::cmp::Reverse(former.entry.life().within(former.stay.time).until));
        former.truncate(REMOVED_MAX);
        Ok(former)
    }
}

/// A directory that used to be at a path.
struct FormerDirectory {
    parent: InodeId,
    entry: pb::Entry,
    stay: Stay,
}

fn death(directory: InodeId, entry: &pb::Entry) -> Death {
    Death {
        directory,
        name: entry.name.clone(),
        target: InodeId(entry.target),
        created_at: Time(entry.created_at),
        died_at: Time(entry.died_at),
        owned: entry.owned,
    }
}

/// Returns the deleted entries of a live directory's predecessors: the directory that it replaced by an
/// exchange, the directory that this predecessor replaced, and so on. Each may have been renamed in between.
async fn predecessors(client: &Client, parent: InodeId, name: &Bytes, since: Time) -> Result<Vec<pb::Entry>> {
    let mut entries = directories_named(client, parent, name, since).await?;
    let mut next = entries.first().filter(|entry| entry.died_at == 0).cloned();
    let mut found = Vec::new();
    for _ in 0..REMOVED_MAX {
        let Some(entry) = next.filter(|entry| entry.at_key().arrived_at != 0) else { break };
        let gave_way = |old: &&pb::Entry| old.at_key().has_left && old.died_at == entry.at_key().arrived_at;
        next = entries.iter().find(gave_way).cloned();
        found.extend(next.clone());
        if let Some(from) = entry.came_from.as_ref().filter(|_| next.is_none()) {
            entries = dead_directories(client, InodeId(from.directory), &from.name, since).await?;
            next = entries
                .iter()
                .find(|old| old.target == entry.target && old.died_at <= entry.created_at)
                .cloned();
        }
    }
    Ok(found)
}

/// Like [`dead_directories`], but preceded by the living entry.
async fn directories_named(
    client: &Client,
    directory: InodeId,
    name: &Bytes,
    since: Time,
) -> Result<Vec<pb::Entry>> {
    let mut entries = directories_in(client, directory, name, ListOptions::default()).await?;
    entries.extend(dead_directories(client, directory, name, since).await?);
    Ok(entries)
}

/// Returns the entries of a name that pointed to directories and were deleted since `since`, most recent
/// first.
async fn dead_directories(
    client: &Client,
    directory: InodeId,
    name: &Bytes,
    since: Time,
) -> Result<Vec<pb::Entry>> {
    directories_in(client, directory, name, ListOptions { dead: true, since, ..ListOptions::default() }).await
}

async fn directories_in(
    client: &Client,
    directory: InodeId,
    name: &Bytes,
    options: ListOptions,
) -> Result<Vec<pb::Entry>> {
    let is_dead = options.dead;
    let listing = client.list_inode(directory, options).only(Some(SomeNames::new([name.clone()].into())));
    let mut listing = if is_dead { listing.newest_first() } else { listing };
    let mut entries = Vec::new();
    for _ in 0..PAGES_MAX {
        let page = match listing.next_entries().await {
            // The directory was collected, or the caller may only traverse it.
            Err(error) if error.is_not_found() || error.is_outside_grants() => break,
            page => page?,
        };
        entries.extend(
            page.into_iter()
                .filter(|entry| entry.name == name && Stay::always(directory).below(entry).is_some()),
        );
        if listing.has_ended() || entries.len() >= REMOVED_MAX {
            break;
        }
    }
    entries.truncate(REMOVED_MAX);
    Ok(entries)
}
