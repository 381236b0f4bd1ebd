//! Caches the policies of the directories that files are written in.
//!
//! A directory inherits policies from all its ancestors, and fetching each one costs a request. The cluster's
//! answers are therefore cached for a while. A file in another directory of the same tree then costs one
//! request, or none if that directory was created through this mount.

use std::collections::BTreeMap;
use std::time::Duration;

use eggs_proto::InodeId;
use eggs_proto::lineage::Lineage;
use eggs_proto::pb::Policies;

/// New files follow a changed policy after this time at the latest.
const POLICY_TTL: Duration = Duration::from_secs(10);
/// Maximum number of cached directories. Each takes about 200 bytes.
const DIRECTORIES_MAX: usize = 4096;

#[derive(Debug)]
struct CachedDirPolicies {
    own: Policies,
    parent: InodeId,
    until: Duration,
}

/// A cache of recently fetched directory policies.
#[derive(Debug, Default)]
pub struct KnownPolicies {
    directories: BTreeMap<InodeId, CachedDirPolicies>,
}

impl KnownPolicies {
    /// Caches a directory's policies. `own` has the policies set on the directory itself. `now` is the time
    /// since an arbitrary fixed start.
    pub fn learn(&mut self, directory: InodeId, own: Policies, parent: InodeId, now: Duration) {
        // Clear the cache when it is full, since most entries are old by then.
        if self.directories.len() >= DIRECTORIES_MAX && !self.directories.contains_key(&directory) {
            self.directories.clear();
        }
        self.directories.insert(directory, CachedDirPolicies { own, parent, until: now + POLICY_TTL });
    }

    /// Adds the cached policies of ancestor directories to `lineage`. Returns the first directory that must
    /// be fetched from the cluster, or `None` if all ancestors have been added.
    pub fn add_to(&self, lineage: &mut Lineage, now: Duration) -> Option<InodeId> {
        loop {
            let missing = lineage.missing()?;
            match self.directories.get(&missing).filter(|known| now < known.until) {
                Some(known) => lineage.add_with(&known.own, known.parent),
                None => return Some(missing),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::pb::StripePolicy;
    use eggs_proto::{InodeType, ShardId};

    fn directory(number: u64) -> InodeId {
        InodeId::new(InodeType::Directory, ShardId(3), number)
    }

    fn cells(cell_size: u32) -> Policies {
        Policies { stripe: Some(StripePolicy { cell_size }), ..Policies::default() }
    }

    /// Directories with their own policies and their parents.
    type Tree = BTreeMap<InodeId, (Policies, InodeId)>;

    /// `/1/2`, `/1/3` and `/1/4`.
    fn tree() -> Tree {
        let below = [2, 3, 4].map(|number| (directory(number), (Policies::default(), directory(1))));
        let above =
            [(directory(1), (cells(8192), InodeId::ROOT)), (InodeId::ROOT, (cells(4096), InodeId::ROOT))];
        below.into_iter().chain(above).collect()
    }

    /// Returns a directory's policies, and the number of requests needed to get them.
    fn gather(
        known: &mut KnownPolicies,
        tree: &Tree,
        directory: InodeId,
        now: Duration,
    ) -> (Policies, usize) {
        let mut lineage = Lineage::of(directory);
        let mut requests = 0;
        while let Some(missing) = known.add_to(&mut lineage, now) {
            let (own, parent) = tree[&missing].clone();
            lineage.add_with(&own, parent);
            known.learn(missing, own, parent, now);
            requests += 1;
        }
        (lineage.policies, requests)
    }

    #[test]
    fn ancestor_policies_are_fetched_only_once() {
        let mut known = KnownPolicies::default();
        let mut tree = tree();
        let mut now = Duration::ZERO;
        for (number, requests) in [(2, 3), (2, 0), (3, 1), (3, 0)] {
            assert_eq!(gather(&mut known, &tree, directory(number), now), (cells(8192), requests));
        }
        // A directory that was made here has no policies of its own.
        known.learn(directory(4), Policies::default(), directory(1), now);
        assert_eq!(gather(&mut known, &tree, directory(4), now), (cells(8192), 0));

        tree.insert(directory(1), (cells(16384), InodeId::ROOT));
        now += POLICY_TTL;
        assert_eq!(gather(&mut known, &tree, directory(2), now), (cells(16384), 3));
    }

    #[test]
    fn cache_is_bounded_and_deep_trees_resolve_completely() {
        let depth = 2 * DIRECTORIES_MAX as u64;
        let parent = |number| if number == 1 { InodeId::ROOT } else { directory(number - 1) };
        let mut tree: Tree =
            (1..=depth).map(|number| (directory(number), (Policies::default(), parent(number)))).collect();
        tree.insert(InodeId::ROOT, (cells(4096), InodeId::ROOT));
        let mut known = KnownPolicies::default();
        assert_eq!(gather(&mut known, &tree, directory(depth), Duration::ZERO).0, cells(4096));
        assert!(known.directories.len() <= DIRECTORIES_MAX);
    }
}
