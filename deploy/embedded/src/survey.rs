//! Inspects disk locations without blocking on one that hangs.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Instant;

use eggs_blockd::DiskOwner;
use eggs_blockd::limits::CHECK_MAX;
use eggs_blockd::offline::peek;
use eggs_blockd::store::{Contents, SEGMENTS, inspect};
use eggs_proto::{BlockServiceId, ClusterId};
use rustix::fs::Access;

/// A possible disk location: its path, and what was found there.
#[derive(Debug, Clone)]
pub(crate) struct Site {
    pub path: PathBuf,
    /// The path without symlinks.
    pub real: PathBuf,
    /// The mount point of the file system that contains the path, or would contain it.
    pub mount: String,
    pub is_writable: bool,
    pub found: SiteContents,
}

#[derive(Debug, Clone)]
pub(crate) enum SiteContents {
    /// The folder is empty or missing.
    Vacant,
    Disk(SurveyedDisk),
    /// The path is not a disk and cannot become one. The string is the human-readable reason.
    Unusable(String),
}

#[derive(Debug, Clone)]
pub(crate) struct SurveyedDisk {
    pub id: BlockServiceId,
    pub class: u8,
    /// The failure domain that the disk was given when it was formatted.
    pub domain: String,
    pub formatted_by: ClusterId,
    pub owner: DiskOwner,
    pub has_backup: bool,
    /// Whether the disk has ever stored a block.
    pub has_segments: bool,
}

impl Site {
    pub fn disk(&self) -> Option<&SurveyedDisk> {
        match &self.found {
            SiteContents::Disk(disk) => Some(disk),
            SiteContents::Vacant | SiteContents::Unusable(_) => None,
        }
    }

    pub fn id(&self) -> Option<BlockServiceId> {
        self.disk().map(|disk| disk.id)
    }

    fn at(path: &Path) -> Site {
        let (existing, real) = resolve(path);
        let device = |folder: &Path| folder.metadata().ok().map(|found| found.dev());
        let mount = existing.ancestors().take_while(|above| device(above) == device(&existing)).last();
        Site {
            path: path.to_owned(),
            real,
            mount: mount.unwrap_or(&existing).display().to_string(),
            is_writable: rustix::fs::access(&existing, Access::WRITE_OK | Access::EXEC_OK).is_ok(),
            found: find(path),
        }
    }

    fn silent(path: &Path) -> Site {
        let found = SiteContents::Unusable("it is not responding".to_owned());
        Site { path: path.to_owned(), real: path.to_owned(), mount: String::new(), is_writable: false, found }
    }
}

/// Inspects each of these absolute paths, without changing anything.
pub(crate) fn survey(paths: &[PathBuf]) -> Vec<Site> {
    let sites = for_each_path_concurrently(paths, Site::at).into_iter().zip(paths);
    sites.map(|(site, path)| site.unwrap_or_else(|| Site::silent(path))).collect()
}

/// The longest part of an absolute path that exists, and the whole path, both without symlinks.
pub(crate) fn resolve(path: &Path) -> (PathBuf, PathBuf) {
    let resolved = |above: &Path| {
        let existing = above.canonicalize().ok()?;
        let real = existing.components().chain(path.strip_prefix(above).ok()?.components()).collect();
        Some((existing, real))
    };
    path.ancestors().find_map(resolved).unwrap_or_else(|| (path.to_owned(), path.to_owned()))
}

/// Runs `work` concurrently for all paths, each on its own thread. The result is `None` where it takes longer
/// than [`CHECK_MAX`].
pub(crate) fn for_each_path_concurrently<T: Send + 'static>(
    paths: &[PathBuf],
    work: impl Fn(&Path) -> T + Clone + Send + 'static,
) -> Vec<Option<T>> {
    let deadline = Instant::now() + CHECK_MAX;
    let mut results = Vec::new();
    for path in paths {
        let (sender, result) = mpsc::channel();
        let path = path.clone();
        let work = work.clone();
        // A thread that cannot be started drops its sender, so its result is `None`. The threads are not
        // joined, because one may hang.
        let _ = std::thread::Builder::new().name("survey".to_owned()).spawn(move || {
            let _ = sender.send(work(&path));
        });
        results.push(result);
    }
    let left = || deadline.saturating_duration_since(Instant::now());
    results.into_iter().map(|result| result.recv_timeout(left()).ok()).collect()
}

fn find(path: &Path) -> SiteContents {
    let identity = match inspect(path) {
        Ok(Contents::Disk(identity)) => identity,
        Ok(Contents::Absent | Contents::Empty) => return SiteContents::Vacant,
        Err(error) => return SiteContents::Unusable(error.problem.to_string()),
    };
    let Some(peeked) = peek(path) else {
        return SiteContents::Unusable("its owner cannot be read".to_owned());
    };
    SiteContents::Disk(SurveyedDisk {
        id: identity.service,
        class: identity.storage_class,
        domain: identity.failure_domain,
        formatted_by: peeked.formatted_by,
        owner: peeked.owner,
        has_backup: peeked.has_backup,
        has_segments: path.join(SEGMENTS).read_dir().is_ok_and(|mut segments| segments.next().is_some()),
    })
}
