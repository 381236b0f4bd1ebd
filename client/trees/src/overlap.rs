//! Detects when a mount makes the local path of a copy operation overlap its path in the cluster.
//!
//! Such a copy would copy its own output endlessly, or remove its own source. The kernel's mount table says
//! which directory of which cluster each mount shows, including bind mounts, so the copy can be refused
//! before it changes anything.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use eggs_client::{Client, View};
use eggs_mount_point::{Mounted, split_source, this_host};
use eggs_proto::Time;
use eggs_proto::names::mount_text;
use rustix::fs::{major, minor};
use rustix::io::Errno;

use crate::error::unless_refused;
use crate::path::unescape;
use crate::transfer::destination::INTO_ITSELF;
use crate::{About, ClusterPath, Error, Hint, Result, local};

/// The error reason for a deleting sync that would remove its own source.
pub(crate) const SOURCE_INSIDE: &str = "the source is inside the destination";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    IntoCluster,
    OutOfCluster,
}

/// A copy of a directory between this host and the cluster. The destination need not exist.
pub(crate) struct CopyEnds<'a> {
    pub(crate) local: &'a Path,
    pub(crate) cluster: &'a ClusterPath,
    pub(crate) direction: Direction,
    /// Whether the copy removes destination entries that the source does not have.
    pub(crate) removes: bool,
    pub(crate) one_file_system: bool,
    /// Returns whether the copy excludes the directory at this path, which is relative to the root of the
    /// copied tree.
    pub(crate) leaves_out: &'a (dyn Fn(&Path) -> bool + Sync),
}

/// A part of a copy operation's local tree that lies in a mount of some cluster.
struct MountedSubtree {
    mounted: Mounted,
    /// The mounted subtree's path relative to the root of the local tree. Empty if that root is itself in the
    /// mount.
    below: PathBuf,
    /// The mounted subtree's full path on this host.
    path: PathBuf,
}

impl<'a> CopyEnds<'a> {
    /// Describes a copy that excludes nothing and removes nothing.
    pub(crate) fn new(local: &'a Path, cluster: &'a ClusterPath, direction: Direction) -> CopyEnds<'a> {
        CopyEnds { local, cluster, direction, removes: false, one_file_system: false, leaves_out: &|_| false }
    }

    /// Refuses the copy if a mount makes its source and destination overlap. `view` is the view from which a
    /// source in the cluster is read.
    pub(crate) async fn check(&self, view: &View) -> Result {
        let client = view.client();
        for part in self.parts() {
            let cluster = real_path(view, Path::new(OsStr::from_bytes(self.cluster.as_bytes()))).await?;
            let shown = part.in_cluster(client).await?;
            if let Some((harm, is_removed)) = self.harm(&part.below, &shown, &cluster)
                && self.is_reached(view, &part, &shown, &cluster).await?
                && is_of(client, &part.mounted).await?
            {
                let why = format!("through a mount, this path refers to eggs:{}: {harm}", shown.display());
                let error = Error::refused(part.path.display(), why);
                return Err(match (is_removed, part.is_inside()) {
                    (true, or_skip_mounts) => error.with_hint(Hint::DoNotDelete { or_skip_mounts }),
                    (false, true) => error.with_hint(Hint::SkipMounts),
                    (false, false) => error,
                });
            }
        }
        Ok(())
    }

    /// Returns the parts of the local tree that lie in a cluster mount and that the copy does not exclude. If
    /// `/proc` is unavailable, no mounts are found.
    fn parts(&self) -> Vec<MountedSubtree> {
        let top = local::real_path(self.local);
        let mut parts = Vec::new();
        let mut above: Option<Mounted> = None;
        for mounted in Mounted::all().unwrap_or_default().into_iter().filter(Mounted::is_ours) {
            if top.starts_with(&mounted.mountpoint) {
                let is_nearer =
                    above.as_ref().is_none_or(|far| mounted.mountpoint.starts_with(&far.mountpoint));
                if is_nearer && is_seen_at(&mounted, &top) {
                    above = Some(mounted);
                }
            } else if let Ok(below) = mounted.mountpoint.strip_prefix(&top) {
                let below = below.to_owned();
                let path = mounted.mountpoint.clone();
                let is_left_out =
                    (self.leaves_out)(&below) || self.one_file_system && !is_seen_at(&mounted, &top);
                if !is_left_out && is_seen_at(&mounted, &path) {
                    parts.push(MountedSubtree { mounted, below, path });
                }
            }
        }
        parts.extend(above.map(|mounted| MountedSubtree { mounted, below: PathBuf::new(), path: top }));
        parts
    }

    /// Describes the harm that the copy would do if the path `below` in its local tree is a mount of the
    /// cluster directory `shown`. The flag is true if the copy would remove its source.
    fn harm(&self, below: &Path, shown: &Path, cluster: &Path) -> Option<(&'static str, bool)> {
        // One of the two trees contains the other. Find the path of the inner tree relative to the outer one.
        let (inner, is_in_local) = match (cluster.strip_prefix(shown), shown.strip_prefix(cluster)) {
            (Ok(rest), _) => (below.join(rest), true),
            (_, Ok(rest)) => (rest.to_owned(), false),
            _ => return None,
        };
        if (self.leaves_out)(&inner) {
            None
        } else if shown == cluster || is_in_local == (self.direction == Direction::IntoCluster) {
            Some((INTO_ITSELF, false))
        } else if self.removes {
            Some((SOURCE_INSIDE, true))
        } else {
            // A directory may be copied into one of its ancestors, as a copy within the cluster allows. But
            // if the mount point is below the root of the local tree, the mount's contents could be copied
            // anywhere.
            (below != Path::new("")).then_some(("the copy could overwrite its own source", false))
        }
    }

    /// Returns whether the copy would both read and modify the current tree through the mounted subtree
    /// `part`. Reading history is safe, because writes do not change it.
    async fn is_reached(
        &self,
        view: &View,
        part: &MountedSubtree,
        shown: &Path,
        cluster: &Path,
    ) -> Result<bool> {
        match self.direction {
            // Virtual paths such as `.eggs/at/TIME` do not exist in the cluster.
            Direction::IntoCluster => Ok(exists(view, shown).await? && !part.shows_past()),
            Direction::OutOfCluster if self.removes && part.is_inside() => Ok(true),
            Direction::OutOfCluster => {
                Ok(view.time().is_unset() && exists(view, &cluster.join(&part.below)).await?)
            }
        }
    }
}

impl MountedSubtree {
    fn is_inside(&self) -> bool {
        self.below != Path::new("")
    }

    /// Returns the mounted subtree's path in the cluster, assuming that the mount belongs to the cluster of
    /// `client`.
    async fn in_cluster(&self, client: &Client) -> Result<PathBuf> {
        let (_, mounted) = split_source(self.mounted.source.as_bytes());
        let mounted = PathBuf::from(OsString::from_vec(unescape(mounted)));
        let mut path = real_path(&client.at(Time::ZERO), &mounted).await?;
        path.extend(self.mounted.root.iter().skip(1));
        path.extend(self.path.iter().skip(self.mounted.mountpoint.iter().count()));
        Ok(path)
    }

    /// Returns whether the mount was made with `mount --at`, which the mount table does not show. Such a
    /// mount rejects every change as read-only without being listed as read-only, so this probes it with a
    /// change that has no effect.
    fn shows_past(&self) -> bool {
        !self.mounted.read_only && rustix::fs::removexattr(&self.path, "user.eggs.none") == Err(Errno::ROFS)
    }
}

/// Returns whether a path is on the file system of a mount. The mount table also lists mounts that are hidden
/// by others.
fn is_seen_at(mounted: &Mounted, path: &Path) -> bool {
    local::device(path)
        .is_some_and(|device| format!("{}:{}", major(device), minor(device)) == mounted.device())
}

async fn exists(view: &View, path: &Path) -> Result<bool> {
    Ok(unless_refused(view.resolve(path.as_os_str().as_bytes()).await).about(path.display())?.is_some())
}

/// Returns a cluster path with links resolved in the part that exists.
async fn real_path(view: &View, path: &Path) -> Result<PathBuf> {
    for above in path.ancestors() {
        let real = unless_refused(view.real_path(above.as_os_str().as_bytes()).await);
        if let Some(real) = real.about(path.display())? {
            let mut real = PathBuf::from(OsString::from_vec(real));
            real.extend(path.iter().skip(above.iter().count()));
            return Ok(real);
        }
    }
    Ok(path.to_owned())
}

/// Returns whether a mount belongs to the cluster of `client`. The mount and the client may use different
/// addresses for that cluster.
async fn is_of(client: &Client, mounted: &Mounted) -> Result<bool> {
    let host = this_host();
    let source = mount_text(mounted.source.as_bytes());
    // A version 0.1.0 registry lists no mounts, and a newly elected leader does not know all of them yet.
    let known = client.mounts().await.map(|known| known.mounts).unwrap_or_default();
    if known.iter().any(|known| known.alive && known.report.host == host && known.report.source == source) {
        return Ok(true);
    }
    let map = client.cluster_map().await.about("")?;
    let mut ours = resolved(map.stores.into_iter().map(|store| store.address).collect()).await;
    // Ignore the cluster's loopback addresses. If the cluster is on another host, they refer to something
    // else on this host.
    ours.retain(|address| !address.ip().is_loopback());
    ours.extend(resolved(client.options().shuckle.clone()).await);
    let theirs = split_source(mounted.source.as_bytes()).0.unwrap_or_default();
    let theirs = String::from_utf8_lossy(theirs).split(',').map(str::to_owned).collect();
    Ok(!resolved(theirs).await.is_disjoint(&ours))
}

async fn resolved(addresses: Vec<String>) -> BTreeSet<SocketAddr> {
    let mut resolved = BTreeSet::new();
    for address in addresses {
        resolved.extend(tokio::net::lookup_host(address).await.into_iter().flatten());
    }
    resolved
}
