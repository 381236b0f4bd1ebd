//! Names that lead to directories: which of them look wrong, and the paths that findings are shown with.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use eggs_client_core::edges::Difference;
use eggs_proto::InodeId;
use eggs_proto::limits::PATH_BYTES_MAX;
use futures_util::{StreamExt, stream};

use super::{DIRECTORIES_IN_FLIGHT, Edge, FINDINGS_MAX, Suspicion, is_of_one};
use crate::Client;
use crate::error::Result;
use crate::types::Entry;

/// Directories, by the one in which names that lead to them are looked for.
type Places = BTreeMap<InodeId, BTreeSet<InodeId>>;

impl Client {
    /// What may be wrong where directories and names do not say the same.
    pub(super) async fn suspect(&self, differences: Vec<Difference>) -> Result<Vec<Suspicion>> {
        let mut unnamed = Vec::new();
        let mut places = Places::new();
        for Difference { parent, child, surplus } in differences {
            if surplus > 0 {
                unnamed.push(child);
            }
            // Also one without a name: if it was made after the pass had listed its parent, it has one now.
            places.entry(parent).or_default().insert(child);
        }
        let mut names = self.names(places).await?;
        let orphans = unnamed.into_iter().filter(|child| !names.contains_key(child));
        let mut suspicions: Vec<Suspicion> = orphans.map(Suspicion::Orphan).collect();
        let owners = self.owners(names.keys().copied().collect()).await?;
        // A directory that was found elsewhere may have a name in its owner, too.
        let mut owned = Places::new();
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

    /// The names that lead to directories, by directory.
    async fn names(&self, places: Places) -> Result<BTreeMap<InodeId, Vec<Edge>>> {
        let mut lists = stream::iter(places)
            .map(|(directory, children)| self.names_for(directory, children))
            .buffer_unordered(DIRECTORIES_IN_FLIGHT);
        let mut names = BTreeMap::<InodeId, Vec<Edge>>::new();
        while let Some(found) = lists.next().await {
            for (child, name) in found? {
                names.entry(child).or_default().push(name);
            }
        }
        Ok(names)
    }

    /// The names in a directory that lead to these children. None if it cannot be listed, which is a finding of its own.
    async fn names_for(
        &self,
        directory: InodeId,
        children: BTreeSet<InodeId>,
    ) -> Result<Vec<(InodeId, Edge)>> {
        let mut names = Vec::new();
        // Each child has one name, unless something is wrong.
        let most = children.len() + FINDINGS_MAX;
        let see = |page: Vec<Entry>| {
            let found = page.iter().filter(|entry| children.contains(&entry.target));
            for entry in found.take(most - names.len()) {
                // The name is a part of the reply, and would keep all of it in memory.
                let name = Bytes::copy_from_slice(&entry.name);
                names.push((entry.target, Edge { directory, name, created_at: entry.created_at }));
            }
        };
        match self.list_whole(directory, see).await {
            Err(error) if !is_of_one(&error) => Err(error),
            _ => Ok(names),
        }
    }

    /// The path of a directory, by the names that its owners have for it; empty for the root. If no names lead up to the root, or if
    /// they are too long for a path, it begins with an inode id.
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

    /// The path of a name. `paths` has those of the directories that were needed before.
    pub(super) async fn path_to(&self, name: &Edge, paths: &mut BTreeMap<InodeId, String>) -> String {
        let directory = match paths.remove(&name.directory) {
            Some(path) => path,
            None => self.path_of(name.directory).await,
        };
        let path = format!("{directory}/{}", String::from_utf8_lossy(&name.name));
        paths.insert(name.directory, directory);
        path
    }
}

/// What looks wrong with a directory that has this owner and these names.
fn wrong_names(child: InodeId, owner: Option<InodeId>, names: &[Edge]) -> Vec<Suspicion> {
    let elsewhere = names.iter().filter(|name| Some(name.directory) != owner);
    let mut suspicions: Vec<_> = elsewhere.map(|name| Suspicion::WrongOwner(child, name.clone())).collect();
    if let [first, others @ ..] = names {
        let two = |other: &Edge| Suspicion::TwoNames(child, first.clone(), other.clone());
        suspicions.extend(others.iter().map(two));
    }
    suspicions
}

#[cfg(test)]
mod tests {
    use eggs_proto::Time;

    use super::*;

    #[test]
    fn a_directory_has_one_name_and_has_it_in_its_owner() {
        let [child, owner, other] = [7, 8, 9].map(InodeId);
        let name = |directory, name: &'static str| Edge { directory, name: name.into(), created_at: Time(1) };
        let right = name(owner, "a");
        let again = name(owner, "b");
        let elsewhere = name(other, "a");
        let wrong = |names: &[&Edge]| {
            let names: Vec<Edge> = names.iter().copied().cloned().collect();
            wrong_names(child, Some(owner), &names)
        };
        // It was made, or moved there, since the pass looked at it.
        assert_eq!(wrong(&[&right]), []);
        // It was moved away since.
        assert_eq!(wrong(&[]), []);
        let two = |other: &Edge| Suspicion::TwoNames(child, right.clone(), other.clone());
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
