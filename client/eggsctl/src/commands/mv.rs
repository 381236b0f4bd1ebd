//! `mv`: moves files, links and directories within the cluster.

use clap::Args;
use eggs_client::{Client, Refusal, Replace};
use eggs_proto::Time;

use crate::context::{CommandContext, failure};
use crate::destination::{claim_name, inside, into_directory, split, suggest_glob};
use crate::exposure;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::check_removable;
use eggs_trees::{About, ClusterPath, SourceNames, Trees, glob};

/// Move or rename files, links and directories
///
/// Moves into DST if that is a directory, else to exactly DST. A file with that name is replaced, and can be
/// restored. A directory is never replaced. --exchange swaps two names atomically, so that both exist at all
/// times. Between directories with different grants, SRC is copied and then deleted.
#[derive(Debug, Args)]
pub struct MvArgs {
    /// Refuse to replace a file
    #[arg(short = 'n', long)]
    no_clobber: bool,
    /// No effect: a file is replaced without asking
    #[arg(short = 'f', long = "force", hide = true)]
    _force: bool,
    /// Move to exactly DST, even when it is a directory
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Swap SRC and exactly DST, whatever their types, instead of moving
    #[arg(long, conflicts_with = "no_clobber")]
    exchange: bool,
    /// Treat `*`, `?` and `[a-z]` in SRC as patterns, unless a name matches literally
    #[arg(long, conflicts_with = "exchange")]
    glob: bool,
    /// The paths to move, followed by the destination
    #[arg(required = true, num_args = 2.., value_names = ["SRC", "DST"], value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

impl MvArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let (sources, destination) = split(&self.paths)?;
        let client = context.client().await?;
        if self.exchange {
            return exchange((context, client), sources, destination).await;
        }
        let sources =
            if self.glob { glob::expand(&client.at(Time::ZERO), sources).await? } else { sources.to_vec() };
        let into = into_directory(client, sources.len(), destination, self.no_target_directory).await?;
        let replace = if self.no_clobber { Replace::Refuse } else { Replace::File };
        let mut noted = None;
        let mut names = SourceNames::default();
        for source in &sources {
            if context.out.note(claim_name(&mut names, &client.at(Time::ZERO), source).await)?.is_none() {
                continue;
            }
            // Print the notes about files that now fall under an `expire` policy or a share link only once
            // per source directory, since all its files would get the same notes.
            let is_new = noted != Some(source.parent()) || is_directory_itself(client, source).await;
            let before = if is_new { Some(exposure::of(client, source).await) } else { None };
            let moved = move_one((context, client), source, destination, into, replace).await;
            if let Some((to, before)) = moved.as_ref().ok().zip(before) {
                exposure::note(&context.out, client, to, &before).await;
                noted = Some(source.parent());
            }
            if let Some(to) = context.out.note(suggest_glob(client, source, moved).await)? {
                context.out.list(format_args!("moved {source} to {to}"));
            }
        }
        Ok(())
    }
}

async fn exchange(
    (context, client): (&CommandContext, &Client),
    sources: &[ClusterPath],
    destination: &ClusterPath,
) -> Outcome {
    let [source] = sources else {
        return Err(CommandFailure::Usage("--exchange requires exactly two paths".to_owned()));
    };
    if source == destination {
        return Err(CommandFailure::refused(source, "source and destination are the same file"));
    }
    for path in [source, destination] {
        if path.means_directory() && !client.stat(path).await.about(path)?.is_directory() {
            return Err(CommandFailure::refused(format!("{path}/"), "not a directory"));
        }
    }
    let (one, other) = tokio::join!(exposure::of(client, source), exposure::of(client, destination));
    let exchanged = client.exchange(source.as_bytes(), destination.as_bytes()).await;
    exchanged.map_err(|error| failure(source, error))?;
    exposure::note(&context.out, client, destination, &one).await;
    exposure::note(&context.out, client, source, &other).await;
    Ok(())
}

/// Moves `source` to `destination`, or into it if `into` is set. Returns the new path.
async fn move_one(
    (context, client): (&CommandContext, &Client),
    source: &ClusterPath,
    destination: &ClusterPath,
    into: bool,
    replace: Replace,
) -> Outcome<ClusterPath> {
    check_removable(source).map_err(|why| CommandFailure::refused(source, why))?;
    let to = if into { inside(source, destination)? } else { destination.clone() };
    if source == &to || is_link_to(client, source, &to).await {
        return Err(CommandFailure::refused(source, "source and destination are the same file"));
    }
    // A trailing slash on a new name is a mistake for a file (`mv file new/`), but not for a directory (`mv
    // directory new/`).
    if destination.means_directory() && !into && !client.stat(source).await.about(source)?.is_directory() {
        return Err(CommandFailure::refused(format!("{destination}/"), "not a directory"));
    }
    let moved = client.rename(source.as_bytes(), to.as_bytes(), replace).await;
    let Err(error) = moved else { return Ok(to) };
    if error.is_other_area() {
        context.out.remark(format_args!("{source}: copying, because {to} is in another area"));
        let is_versioned = client.directory(source).await.is_ok_and(|found| found.versioned().is_some());
        Trees::new(client).move_across(source, &to, replace).await?;
        if is_versioned {
            context.out.remark(format_args!("note: its old versions stay in the history of {source}"));
        }
        return Ok(to);
    }
    Err(match error.refusal() {
        // Only a file can replace a file. A directory cannot.
        Some(Refusal::Exists)
            if replace == Replace::File
                && is_directory_itself(client, source).await
                && !is_directory_itself(client, &to).await =>
        {
            CommandFailure::refused(&to, "not a directory")
        }
        // These errors concern the destination.
        Some(Refusal::Exists | Refusal::IsDirectory | Refusal::NotEmpty) => failure(&to, error),
        _ => failure(source, error),
    })
}

/// Returns whether `source` is a symbolic link to `to`. Moving a link onto its own target would make it point
/// to itself.
async fn is_link_to(client: &Client, source: &ClusterPath, to: &ClusterPath) -> bool {
    let Ok(there) = client.stat(to.as_bytes()).await else { return false };
    if !client.stat(source.as_bytes()).await.is_ok_and(|found| found.is_symlink()) {
        return false;
    }
    client.open(source.as_bytes()).await.is_ok_and(|file| file.inode() == there.inode)
}

async fn is_directory_itself(client: &Client, path: &ClusterPath) -> bool {
    client.stat(path.as_bytes()).await.is_ok_and(|found| found.is_directory())
}
