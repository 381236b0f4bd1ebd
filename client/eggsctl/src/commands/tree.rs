//! `tree`: directories and what is in them, drawn.

use clap::Args;
use eggs_client::{Entry, ListOptions, Listing, View};
use eggs_proto::InodeType;

use crate::cli::{AtArg, HumanFlag};
use crate::context::{Context, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::output::{Out, size};
use crate::paths::{ClusterPath, behind_links};
use crate::tree::is_over;
use eggs_trees::TreePath;
use eggs_trees::glob;

/// Draw directories and what is in them
///
/// `eggsctl ls -R --json` has the same for programs.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Tree {
    /// Draw only directories
    #[arg(short, long)]
    directories: bool,
    /// Draw only what is at most this far below PATH
    #[arg(short = 'L', long = "level", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    level: Option<u32>,
    /// Print the size of each file
    #[arg(short, long)]
    size: bool,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    human: HumanFlag,
    /// Directories; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

/// A directory that is being drawn.
struct Level {
    listing: Listing,
    path: TreePath,
    /// The last entry is drawn differently, so one entry is read ahead.
    next: Option<Entry>,
}

#[derive(Default)]
struct Counts {
    directories: u64,
    files: u64,
    /// Some names are missing, and that was printed.
    broken: bool,
    command: &'static str,
}

impl Tree {
    pub async fn run(self, context: &Context) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let (mut out, mut counts) = (context.out(), Counts { command: context.command, ..Counts::default() });
        let mut operands = Operands::new(context.command);
        for path in glob::expand(&view, &self.paths).await? {
            let drawn = self.draw(&view, &path, &mut out, &mut counts).await;
            out.flush()?;
            operands.note(drawn)?;
        }
        if counts.broken {
            operands.note(Err(Failure::Reported))?;
        }
        let Counts { directories, files, .. } = counts;
        let files = if self.directories { String::new() } else { format!(", {files} files") };
        out.line(format_args!("\n{directories} directories{files}"))?;
        out.finish()?;
        operands.finish()
    }

    async fn draw(&self, view: &View, path: &ClusterPath, out: &mut Out, counts: &mut Counts) -> Outcome {
        let real = behind_links(view, path).await?;
        let root = view.directory(real.as_bytes()).await.map_err(|error| failure(path, error))?;
        out.named_line("", path.as_bytes(), Some(InodeType::Directory), b"")?;
        let mut levels = vec![self.level(view, root.inode(), path.into(), counts).await?];
        while let Some(level) = levels.last_mut() {
            let Some(entry) = level.next.take() else {
                levels.pop();
                continue;
            };
            level.next = self.next(&mut level.listing, &level.path, counts).await?;
            let below = level.path.join(&entry.name);
            self.line(&levels, &entry, out)?;
            let counter =
                if entry.target.is_directory() { &mut counts.directories } else { &mut counts.files };
            *counter += 1;
            if entry.target.is_directory() && self.level.is_none_or(|most| levels.len() < most as usize) {
                levels.push(self.level(view, entry.target, below, counts).await?);
            }
        }
        Ok(())
    }

    async fn level(
        &self,
        view: &View,
        inode: eggs_proto::InodeId,
        path: TreePath,
        counts: &mut Counts,
    ) -> Outcome<Level> {
        let options = ListOptions { attributes: self.size || self.human.human, ..ListOptions::default() };
        let mut listing = view.list_inode(inode, options);
        let next = self.next(&mut listing, &path, counts).await?;
        Ok(Level { listing, path, next })
    }

    async fn next(
        &self,
        listing: &mut Listing,
        path: &TreePath,
        counts: &mut Counts,
    ) -> Outcome<Option<Entry>> {
        loop {
            let next = listing.next().await.map_err(|error| failure(path, error));
            let next = match next {
                // The past may lack names whose old versions were collected. The others are drawn.
                Err(failure) if is_over(listing, &failure) => {
                    failure.print(counts.command);
                    counts.broken = true;
                    None
                }
                next => next?,
            };
            if next.as_ref().is_none_or(|entry| !self.directories || entry.target.is_directory()) {
                return Ok(next);
            }
        }
    }

    fn line(&self, levels: &[Level], entry: &Entry, out: &mut Out) -> Outcome {
        let Some((level, above)) = levels.split_last() else { return Ok(()) };
        for level in above {
            out.bytes(if level.next.is_some() { "│   " } else { "    " }.as_bytes())?;
        }
        let branch = if level.next.is_some() { "├── " } else { "└── " };
        let size = match &entry.metadata {
            Some(found) if found.is_file() && self.human.human => format!("[{}]  ", size(found.size)),
            Some(found) if found.is_file() && self.size => format!("[{}]  ", found.size),
            _ => String::new(),
        };
        out.named_line(&format!("{branch}{size}"), &entry.name, Some(entry.kind()), b"")
    }
}
