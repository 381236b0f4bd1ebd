//! Finds suspicious names of directories, and builds the paths shown in findings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_client_core::edges::Difference;
use eggs_proto::InodeId;
use eggs_proto::limits::PATH_BYTES_MAX;
use futures_util::{StreamExt, stream};

use super::{DIRECTORIES_IN_FLIGHT, DirectoryEdge, FINDINGS_MAX, Suspicion, is_item_error};
use crate::Client;
use crate::error::Result;
use crate::types::Entry;

/// Maps each directory to be listed to the child directories whose names are searched for in it.
type ChildrenByParent = BTreeMap<InodeId, BTreeSet<InodeId>>;

impl Client {
    /// Turns mismatches between the recorded parents (owners) of directories and the directory entries into
    /// suspected inconsistencies.
    pub(super) async fn suspect(&self, differences: Vec<Difference>) -> Result<Vec<Suspicion>> {
        let mut unnamed = Vec::new();
        let mut places = ChildrenByParent::new();
        for Difference { parent, child, surplus } in differences {
            if surplus > 0 {
                unnamed.push(child);
            }
            // Search for unnamed directories too: a directory that was created after the pass listed its
            // parent has a name by now.
            places.entry(parent).or_default().insert(child);
        }
        let mut names = self.names(places).await?;
        let orphans = unnamed.into_iter().filter(|child| !names.contains_key(child));
        let mut suspicions: Vec<Suspicion> = orphans.map(Suspicion::Orphan).collect();
        let owners = self.owners(names.keys().copied().collect()).await?;
        // A directory whose entry was found in another directory may have an entry in its recorded parent
        // (owner), too.
        let mut owned = ChildrenByParent::new();
        for &(child, owner) in &owners {
            if let Some(owner) = owner
                && names[&child].iter().all(|name| name.directory != owner)
            {
                owned.entry(owner).or_default().insert(child);
            }
        }
        for (child, more) in self.names(owned).await? {
            names.entry(child).or_default().extend(more);
        }
        for (child, owner) in owners {
            suspicions.extend(wrong_names(child, owner, &names[&child]));
        }
        Ok(suspicions)
    }

    /// Finds the names that point to the given directories, grouped by target directory.
    async fn names(&self, places: ChildrenByParent) -> Result<BTreeMap<InodeId, Vec<DirectoryEdge>>> {
        let mut lists = stream::iter(places)
            .map(|(directory, children)| self.names_for(directory, children))
            .buffer_unordered(DIRECTORIES_IN_FLIGHT);
        let mut names = BTreeMap::<InodeId, Vec<DirectoryEdge>>::new();
        while let Some(found) = lists.next().await {
            for (child, name) in found? {
                names.entry(child).or_default().push(name);
            }
        }
        Ok(names)
    }

    /// Returns the names in `directory` that point to any of `children`. A directory that cannot be listed
    /// yields no names, and is reported as a separate finding.
    async fn names_for(
        &self,
        directory: InodeId,
        children: BTreeSet<InodeId>,
    ) -> Result<Vec<(InodeId, DirectoryEdge)>> {
        let mut names = Vec::new();
        // Each child has one name, unless something is wrong.
        let most = children.len() + FINDINGS_MAX;
        let see = |page: Vec<Entry>| {
            let found = page.iter().filter(|entry| children.contains(&entry.target));
            for entry in found.take(most - names.len()) {
                // Copy the name, because a slice of the reply would keep the whole reply in memory.
                let name = Bytes::copy_from_slice(&entry.name);
                names.push((entry.target, DirectoryEdge { directory, name, created_at: entry.created_at }));
            }
        };
        match self.list_whole(directory, see).await {
            Err(error) if !is_item_error(&error) => Err(error),
            _ => Ok(names),
        }
    }

    /// Returns the path of a directory, built from the names in its chain of parents (owners). The root's
    /// path is empty. The path begins with an inode id if the names do not lead up to the root, or are too
    /// long for a path.
    pub(super) async fn path_of(&self, directory: InodeId) -> String {
        let mut at = directory;
        let mut names = Vec::new();
        let mut bytes = 0;
        while at != InodeId::ROOT && bytes < PATH_BYTES_MAX {
            let Ok(Some(owner)) = self.owner_of(at).await else { break };
            let found = self.names_for(owner, BTreeSet::from([at])).await.unwrap_or_default();
            let Some((_, edge)) = found.into_iter().next() else { break };
            bytes += 1 + edge.name.len();
            names.push(edge.name);
            at = owner;
        }
        let mut path = if at == InodeId::ROOT { String::new() } else { at.to_string() };
        for name in names.iter().rev() {
            path.push('/');
            path.push_str(&String::from_utf8_lossy(name));
        }
        path
    }

    /// Returns the path of a name. `paths` caches the directory paths from earlier calls.
    pub(super) async fn path_to(
        &self,
        name: &DirectoryEdge,
        paths: &mut BTreeMap<InodeId, String>,
    ) -> String {
        let directory = match paths.remove(&name.directory) {
            Some(path) => path,
            None => self.path_of(name.directory).await,
        };
        let path = format!("{directory}/{}", String::from_utf8_lossy(&name.name));
        paths.insert(name.directory, directory);
        path
    }
}

/// Returns the suspected inconsistencies of a directory that has the given recorded parent (owner) and
/// directory entries.
fn wrong_names(child: InodeId, owner: Option<InodeId>, names: &[DirectoryEdge]) -> Vec<Suspicion> {
    let elsewhere = names.iter().filter(|name| Some(name.directory) != owner);
    let mut suspicions: Vec<_> = elsewhere.map(|name| Suspicion::WrongOwner(child, name.clone())).collect();
    if let [first, others @ ..] = names {
        let two = |other: &DirectoryEdge| Suspicion::TwoNames(child, first.clone(), other.clone());
        suspicions.extend(others.iter().map(two));
    }
    suspicions
}

#[cfg(test)]
mod tests {
    use eggs_proto::Time;

    use super::*;

    #[test]
    fn directory_must_have_exactly_one_entry_in_its_parent() {
        let [child, owner, other] = [7, 8, 9].map(InodeId);
        let name = |directory, name: &'static str| DirectoryEdge {
            directory,
            name: name.into(),
            created_at: Time(1),
        };
        let right = name(owner, "a");
        let again = name(owner, "b");
        let elsewhere = name(other, "a");
        let wrong = |names: &[&DirectoryEdge]| {
            let names: Vec<DirectoryEdge> = names.iter().copied().cloned().collect();
            wrong_names(child, Some(owner), &names)
        };
        // The directory was created, or moved there, after the pass checked it.
        assert_eq!(wrong(&[&right]), []);
        // The directory was moved away after the pass checked it.
        assert_eq!(wrong(&[]), []);
        let two = |other: &DirectoryEdge| Suspicion::TwoNames(child, right.clone(), other.clone());
        assert_eq!(wrong(&[&right, &again]), [two(&again)]);
        let misplaced = || Suspicion::WrongOwner(child, elsewhere.clone());
        assert_eq!(wrong(&[&elsewhere]), [misplaced()]);
        assert_eq!(wrong(&[&right, &again, &elsewhere]), [misplaced(), two(&again), two(&elsewhere)]);
        assert_eq!(
            wrong_names(child, None, std::slice::from_ref(&elsewhere)),
            [misplaced()],
            "the directory is gone"
        );
    }
}
