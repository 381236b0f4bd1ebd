//! Finds the directories of a path that may have versions of keys: the living one, and those that were removed.

use bytes::Bytes;
use eggs_client_core::versions::{Place, REMOVED_MAX, began_at};
use eggs_proto::{InodeId, Time};
use futures_util::future::{BoxFuture, OptionFuture, try_join, try_join_all};

use crate::error::{Result, if_found};
use crate::names::changed::SomeNames;
use crate::types::{Death, ListOptions};
use crate::{Client, Directory};

/// Pages of the deaths of a name that are searched for directories. A file may have died a million times under that name.
const PAGES_MAX: usize = 64;

/// The directories of one path below a bucket.
#[derive(Debug, Clone)]
pub struct KeyPlace {
    /// Without a living directory, it has the versioning of the nearest one above.
    pub place: Place,
    pub living: Option<Directory>,
    client: Client,
    /// The removed directories of each name of the path.
    deaths: Vec<Vec<Death>>,
}

impl Directory {
    /// The directories that `names` lead to from here, or have led to. It takes one round of requests for each name.
    #[doc(hidden)]
    pub fn key_place<'a>(&'a self, names: &'a [Bytes]) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let mut found = KeyPlace {
                place: Place { versioned: self.versioned(), living: Some(self.inode), removed: Vec::new() },
                living: Some(self.clone()),
                client: self.client.clone(),
                deaths: Vec::new(),
            };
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
            removed_in(&self.client, self.inode, name, began_at(&versioned)).await
        })
    }
}

impl KeyPlace {
    /// The place of the path that is longer by `name`.
    pub fn below<'a>(&'a self, name: &'a Bytes) -> BoxFuture<'a, Result<KeyPlace>> {
        Box::pin(async move {
            let (living, deaths) = try_join(self.living_below(name), self.removed_below(name)).await?;
            let versioned =
                living.as_ref().map_or_else(|| self.place.versioned.clone(), Directory::versioned);
            let mut place =
                Place { versioned, living: living.as_ref().map(Directory::inode), removed: Vec::new() };
            // A directory that is removed or undeleted just now may be in both answers.
            place
                .removed
                .extend(deaths.iter().map(|death| death.target).filter(|&it| Some(it) != place.living));
            let deaths = self.deaths.iter().cloned().chain([deaths]).collect();
            Ok(KeyPlace { place, living, client: self.client.clone(), deaths })
        })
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

    async fn living_below(&self, name: &Bytes) -> Result<Option<Directory>> {
        let view = self.living.as_ref().map(|living| living.at(Time::ZERO));
        let reached =
            OptionFuture::from(view.as_ref().map(|view| view.reach(vec![name.clone()], false))).await;
        let reached = if_found(reached.transpose())?.flatten();
        Ok(reached.filter(|reached| reached.depth == 1).map(|reached| reached.directory))
    }

    async fn removed_below(&self, name: &Bytes) -> Result<Vec<Death>> {
        let since = self.place.versioned.as_ref().map_or(Time::MAX, began_at);
        let searches = self.place.directories().map(|above| removed_in(&self.client, above, name, since));
        let mut deaths = try_join_all(Vec::from_iter(searches)).await?.concat();
        deaths.sort_by_key(|death| std::cmp::Reverse(death.died_at));
        deaths.truncate(REMOVED_MAX);
        Ok(deaths)
    }
}

async fn removed_in(client: &Client, directory: InodeId, name: &Bytes, since: Time) -> Result<Vec<Death>> {
    let options = ListOptions { dead: true, since, ..ListOptions::default() };
    let only = SomeNames::new([name.clone()].into());
    let mut listing =
        client.list_inode(directory, options).only(Some(only)).newest_first().without_asking_about_moves();
    let mut deaths = Vec::new();
    for _ in 0..PAGES_MAX {
        let page = match listing.fetch_listed().await {
            // It was collected, or the caller only passes through it.
            Err(error) if error.is_not_found() || error.is_outside_grants() => break,
            page => page?,
        };
        let all = page.iter().filter_map(|listed| Death::of(directory, &listed.entry));
        deaths.extend(all.filter(|death| death.owned && death.target.is_directory()));
        if listing.has_ended() || deaths.len() >= REMOVED_MAX {
            break;
        }
    }
    deaths.truncate(REMOVED_MAX);
    Ok(deaths)
}
