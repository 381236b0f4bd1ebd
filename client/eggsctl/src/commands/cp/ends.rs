//! Decides which operands of `cp` are local. Every command line that has worked as a copy within the cluster stays
//! one, so an absolute path is local only if it cannot be meant as a path in the cluster.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use eggs_client::Client;
use eggs_proto::Time;
use eggs_trees::path::{IN_CLUSTER, quoted};
use eggs_trees::{ClusterPath, glob};

use crate::args::typed_path;
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::{InMount, current_or_former};

#[derive(Debug, Clone)]
pub enum Operand {
    /// A path that begins with `eggs:`, or a path in a mount.
    Cluster(ClusterPath),
    /// An absolute path without `eggs:`, as it is read in the cluster and locally.
    Either(ClusterPath, PathBuf),
    Local(PathBuf),
}

impl Operand {
    pub fn parse(typed: &OsStr) -> Outcome<Operand> {
        let is_cluster =
            typed.as_bytes().starts_with(IN_CLUSTER.as_bytes()) || InMount::of_operand(typed).is_some();
        let invalid = |why| CommandFailure::Usage(format!("invalid path '{}': {why}", typed.display()));
        match typed_path(typed) {
            Ok(path) if is_cluster => Ok(Operand::Cluster(path)),
            Ok(path) => Ok(Operand::Either(path, typed.into())),
            Err(why) if is_cluster || typed.is_empty() || Path::new(typed).is_absolute() => Err(invalid(why)),
            Err(_) => Ok(Operand::Local(typed.into())),
        }
    }

    fn in_cluster(&self) -> Option<ClusterPath> {
        match self {
            Operand::Cluster(path) | Operand::Either(path, _) => Some(path.clone()),
            Operand::Local(_) => None,
        }
    }

    fn local(&self) -> Option<PathBuf> {
        match self {
            Operand::Local(path) | Operand::Either(_, path) => Some(path.clone()),
            Operand::Cluster(_) => None,
        }
    }
}

/// The sources and the destination of a copy.
#[derive(Debug)]
pub enum CopyEnds {
    Within(Vec<ClusterPath>, ClusterPath),
    Into(Vec<PathBuf>, ClusterPath),
    OutOf(Vec<ClusterPath>, PathBuf),
}

impl CopyEnds {
    /// `has_relative` says that an operand was typed as a relative path, which no earlier release has accepted.
    pub async fn of(
        context: &CommandContext,
        operands: Vec<Operand>,
        has_relative: bool,
    ) -> Outcome<CopyEnds> {
        let (sources, destination) = crate::destination::split(&operands)?;
        let in_cluster: Option<Vec<_>> = sources.iter().map(Operand::in_cluster).collect();
        let local: Option<Vec<_>> = sources.iter().map(Operand::local).collect();
        match (in_cluster, local, destination.clone()) {
            (Some(sources), _, Operand::Local(to)) => Ok(CopyEnds::OutOf(sources, to)),
            (None, Some(sources), Operand::Cluster(to) | Operand::Either(to, _)) => {
                Ok(CopyEnds::Into(sources, to))
            }
            (Some(sources), Some(local), Operand::Cluster(to)) => {
                let is_local = local.iter().all(|path| path.symlink_metadata().is_ok())
                    && !has_or_had_any(context.client().await?, &sources).await?;
                Ok(if is_local { CopyEnds::Into(local, to) } else { CopyEnds::Within(sources, to) })
            }
            (Some(sources), None, Operand::Either(to, local)) => {
                from_cluster(context, sources, (to, local), has_relative).await
            }
            (Some(sources), _, Operand::Either(to, local)) => {
                note_local_directory(context, &sources, &to, &local).await?;
                Ok(CopyEnds::Within(sources, to))
            }
            (Some(sources), _, Operand::Cluster(to)) => Ok(CopyEnds::Within(sources, to)),
            _ => Err(CommandFailure::Usage(
                "the destination or all sources must be in the cluster; write such a path as eggs:/path"
                    .to_owned(),
            )),
        }
    }
}

/// Decides where `eggs:/source` is copied if the destination is an absolute path without `eggs:`.
async fn from_cluster(
    context: &CommandContext,
    sources: Vec<ClusterPath>,
    (to, local): (ClusterPath, PathBuf),
    has_relative: bool,
) -> Outcome<CopyEnds> {
    let is_into = to.means_directory() || sources.len() > 1 || has_relative && local.is_dir();
    let directory = if is_into { to.clone() } else { to.parent() };
    if Path::new(OsStr::from_bytes(directory.as_bytes())).is_dir()
        && current_or_former(context.client().await?, &directory).await?.is_none()
    {
        return Ok(CopyEnds::OutOf(sources, local));
    }
    note_local_directory(context, &sources, &to, &local).await?;
    Ok(CopyEnds::Within(sources, to))
}

/// Points out that a copy gets a new name in the cluster, if that name is a local directory.
async fn note_local_directory(
    context: &CommandContext,
    sources: &[ClusterPath],
    to: &ClusterPath,
    local: &Path,
) -> Outcome {
    if context.out.is_terminal() && local.is_dir() && context.client().await?.resolve(to).await.is_err() {
        let command = format!("eggsctl get {} {}", quoted(&sources[0]), quoted(to));
        context.out.remark(format_args!(
            "note: {to} is read as a path in the cluster; `{command}` copies to the local one"
        ));
    }
    Ok(())
}

/// Returns whether any of the paths exists in the cluster, or may be found in its history with `--at`.
async fn has_or_had_any(client: &Client, paths: &[ClusterPath]) -> Outcome<bool> {
    for path in glob::expand(&client.at(Time::ZERO), paths).await? {
        if current_or_former(client, &path).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
