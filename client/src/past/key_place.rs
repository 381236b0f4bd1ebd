//! Finds the directories of a path that may have versions of keys: the living one, and those that were removed, moved away or replaced.
//!
//! A bucket, or another directory whose versioning is its own, takes its versions along when it is moved. Only `publish` leaves them.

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

/// Pages of the deaths of a name that are searched for directories. A file may have died a million times under that name.
const PAGES_MAX: usize = 64;

/// The directories of one path below a bucket.
#[derive(Debug, Clone)]
pub struct KeyPlace {
    /// Without a living directory, it has the versioning of the nearest one above.
    pub place: Place,
    pub living: Option<Directory>,
    pub(super) client: Client,
    /// Empty without versioning.
    pub(super) stays: Vec<Stay>,
    /// The former directories of each name of the path.
    deaths: Vec<Vec<Death>>,
    /// The names under which directories were moved to the path, or to one above it.
    arrivals: Vec<Arrival>,
}

#[derive(Debug, Clone)]
struct Arrival {
    at: u64,
    parent: InodeId,
    name: Bytes,
}

impl Directory {
    /// The directories that `names` lead to from here, or have led to. It takes one round of requests for each name.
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

    /// The directories of this name that were removed under versioning and are still dead, the last first.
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
    /// The place of a path below `root`, whose first name is that of a bucket.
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
    /// For directories that were never moved.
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

    /// The place of the path that is longer by `name`.
    pub fn below<'a>(&'a self, name: &'a Bytes) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let (reached, former) = try_join(self.living_below(name), self.former_below(name)).await?;
            let mut found = KeyPlace { living: None, stays: Vec::new(), ..self.clone() };
            found.place = Place { versioned: self.place.versioned.clone(), ..Place::default() };
            let arrival = |parent, at| (at != 0).then(|| Arrival { at, parent, name: name.clone() });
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
            for Former { parent, entry, stay } in former {
                // A directory that is removed or undeleted just now may be in both answers.
                let is_known = |known: &Stay| {
                    known.directory == stay.directory && !known.time.within(stay.time).is_empty()
                };
                if !found.stays.iter().any(is_known) {
                    found.stays.push(stay);
                    found.place.removed.extend(stay.time.lasts().then_some(stay.directory));
                    found.arrivals.extend(arrival(parent, entry.at_key().arrived_at));
                    deaths.push(death(parent, &entry));
                }
            }
            found.deaths.push(deaths);
            Ok(found)
        })
    }

    /// Lets stays claim the time before they came, if they came from where no key showed their files.
    pub(super) async fn claim_unversioned_times(&mut self) -> Result<()> {
        let upkeep = Upkeep::new(&self.client);
        for Arrival { at, parent, name } in &self.arrivals {
            // An earlier arrival on the path may limit the same stays.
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

    /// The directories to undelete so that `directory` lives again, the top first. Each has the index of its name in the path.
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

    /// The stay of the living directory below this place, and those of its predecessors if it is the top of its versioning.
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
        // The note only tells `publish` from another exchange. The entries say what was replaced, and no writer can forge those.
        let was_published = reached.metadata.as_ref().and_then(crate::Metadata::predecessor).is_some();
        if arrived_at < began_at(&versioned).0 || !was_published {
            return Ok(stays);
        }
        stays[0].time.since = if was_exchanged { arrived_at } else { 0 };
        for entry in predecessors(&self.client, parent, name, began_at(&versioned)).await? {
            let mut stay = Stay::always(InodeId(entry.target));
            let pb::KeyState { arrived_at, was_exchanged, .. } = entry.at_key();
            stay.time = Interval { since: if was_exchanged { arrived_at } else { 0 }, until: entry.died_at };
            // No key shows a replaced tree while it is removed, unless it is published again.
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

    /// The directories that had the name in one of this place, the last first.
    async fn former_below(&self, name: &Bytes) -> Result<Vec<Former>> {
        let began = self.place.versioned.as_ref().map_or(Time::MAX, began_at);
        let search = |above: Stay| async move {
            let parent = above.directory;
            let since = began.max(Time(above.time.since));
            let entries = if above.time.lasts() {
                dead_directories(&self.client, parent, name, since).await?
            } else {
                directories_named(&self.client, parent, name, since).await?
            };
            let former = |entry| Some(Former { parent, stay: above.below(&entry)?, entry });
            Result::Ok(entries.into_iter().filter_map(former).collect::<Vec<_>>())
        };
        let searches = self.stays.iter().copied().map(search).collect::<Vec<_>>();
        let mut former = try_join_all(searches).await?.into_iter().flatten().collect::<Vec<_>>();
        former.sort_by_key(|former| std::cmp::Reverse(former.entry.life().within(former.stay.time).until));
        former.truncate(REMOVED_MAX);
        Ok(former)
    }
}

/// A directory that had a path.
struct Former {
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

/// The dead entries of the directory that a living one has replaced by an exchange, of the one that this has replaced, and so on. Each may
/// have been renamed in between.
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

/// As [`dead_directories`], after the living one.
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

/// The entries of a name that led to directories and have died since an instant, the last first.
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
            // It was collected, or the caller only passes through it.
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
