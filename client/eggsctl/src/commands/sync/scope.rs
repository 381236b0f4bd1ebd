//! What `sync` leaves out: names that match --exclude, and other file systems.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use eggs_client::View;
use eggs_glob::Pattern;

use super::ends::{End, Item, To};
use super::{Sync, SyncTree};
use crate::failure::Outcome;
use crate::local;
use crate::overlap::{Direction, Ends};
use crate::paths::ClusterPath;
use eggs_trees::TreePath;

/// A pattern of --exclude or --include.
#[derive(Debug, Clone)]
pub struct Rule {
    pattern: Pattern,
    of_path: bool,
    of_directories: bool,
}

impl Rule {
    pub fn typed(text: &str) -> Result<Rule, String> {
        let name = text.trim_end_matches('/');
        let path = name.trim_start_matches('/');
        let (of_path, of_directories) = (name.contains('/'), text.ends_with('/'));
        Ok(Rule { pattern: Pattern::typed(path)?, of_path, of_directories })
    }

    fn matches(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        if self.of_directories && !is_directory {
            return false;
        }
        match self.of_path {
            true => self.pattern.matches(above.join(name).to_bytes().get(1..).unwrap_or_default()),
            false => self.pattern.matches(name),
        }
    }
}

impl Sync {
    pub(super) fn leaves_out(&self, above: &TreePath, name: &[u8], is_directory: bool) -> bool {
        let any = |rules: &[Rule]| rules.iter().any(|rule| rule.matches(above, name, is_directory));
        any(&self.exclude) && !any(&self.include)
    }

    /// Whether a directory below the ends, or one on the way to it, is left out.
    fn leaves_out_path(&self, path: &Path) -> bool {
        let mut above = TreePath::from(&ClusterPath::root());
        path.iter().any(|name| {
            let is_left_out = self.leaves_out(&above, name.as_bytes(), true);
            above = above.join(name.as_bytes());
            is_left_out
        })
    }

    /// Refuses ends between which a mount leads. Returns the local file system that the copy stays in, if it must stay in one.
    pub(super) async fn check_mounts(
        &self,
        view: &View,
        source: &End,
        destination: &End,
    ) -> Outcome<Option<u64>> {
        let (local, cluster, direction) = match (source, destination) {
            (End::Local(local), End::Cluster(cluster)) => (local, cluster, Direction::IntoCluster),
            (End::Cluster(cluster), End::Local(local)) => (local, cluster, Direction::OutOfCluster),
            _ => return Ok(None),
        };
        let (removes, one_file_system) = (self.delete, self.one_file_system);
        let leaves_out = &|path: &Path| self.leaves_out_path(path);
        Ends { local, cluster, direction, removes, one_file_system, leaves_out }.check(view).await?;
        Ok(one_file_system.then(|| local::device(&local::real_path(local))).flatten())
    }
}

impl SyncTree {
    /// Whether a local directory is on a file system that the copy must not enter.
    pub(super) fn is_elsewhere(&self, directory: &Path) -> bool {
        self.device.is_some_and(|device| local::device(directory) != Some(device))
    }

    /// Whether the destination keeps what it has under the name of `item`, whatever the source has.
    pub(super) fn keeps(&self, to: &To, above: &TreePath, item: &Item) -> bool {
        let is_directory = item.state.is_directory();
        self.sync.leaves_out(above, &item.name, is_directory)
            || is_directory && matches!(to.below(&item.name), To::Local(path) if self.is_elsewhere(&path))
    }
}
