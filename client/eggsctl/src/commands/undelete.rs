//! `undelete`: restores what was deleted, one name or a whole tree.

use std::io::{IsTerminal as _, stderr};

use clap::Args;
use eggs_client::internal::Exposure;
use eggs_proto::InodeId;
use eggs_trees::{ClusterPath, Event, Progress, UndeleteOptions, Undeleted, UndeletedContents, times};
use serde::Serialize;

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::exposure;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{JsonPath, Out, counts, json_time};
use crate::progress;

/// Restore what was deleted
///
/// Without --at, this undoes the latest deletion of the name. History does not change: it still shows when
/// the name was missing. If the name is taken, the command fails: choose another name with --to, or delete
/// the entry that has the name now with --replace.
///
/// A directory is restored empty, with its deleted entries. With -r its contents are restored as they were
/// before the `rm -r` that removed it. (If it was removed in another way, the last deletions in it that
/// follow one another within a minute, up to its own deletion, count as one removal.)
///
/// With -r and --at, everything is restored that was in a directory at that time and was deleted since,
/// whatever names it had meanwhile, even if the directory still exists. Entries that were moved out of the
/// directory stay where they are, and are reported. With --copy, they are copied back to their old places.
/// Newer files and changed permissions stay, too: `eggsctl sync --at TIME --delete eggs:/PATH eggs:/PATH`
/// makes a directory exactly as it was.
///
/// `eggsctl ls --dead --deleted` lists what can be restored in a directory, and `eggsctl log` lists the
/// versions of one name.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct UndeleteArgs {
    #[command(flatten)]
    at: AtArg,
    /// Restore under exactly this name. Under the policy versioning, a file without hard links is copied
    /// there
    #[arg(long, value_name = "NEWPATH", value_parser = crate::args::path())]
    to: Option<ClusterPath>,
    /// Restore the directory with this inode to PATH, wherever it was deleted
    #[arg(long, value_name = "INODE", conflicts_with_all = ["at", "to"])]
    inode: Option<InodeId>,
    /// Restore the contents of a directory, too
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Delete existing entries that occupy the names to restore
    #[arg(long)]
    replace: bool,
    /// Copy entries that were moved away back to their old places; needs --at
    #[arg(long, requires = "at")]
    copy: bool,
    /// Change nothing: print what would be restored (+), what would be deleted for it (-), and why the rest
    /// would not be restored
    #[arg(short = 'n', long, conflicts_with = "json")]
    dry_run: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// The deleted path
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

#[derive(Debug, Serialize)]
struct JsonUndeleteReport {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    directories: u64,
    files: u64,
    refused: u64,
    /// Number of entries that were moved away, and stay in their new place.
    elsewhere: u64,
    /// Number of entries that were moved away, and were copied back.
    copied: u64,
    /// The instant as of which the tree was restored, or the time at which its removal began. Present only
    /// with -r.
    #[serde(flatten)]
    contents: Option<JsonContents>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum JsonContents {
    AsOf { as_of_ns: u64, as_of: Option<String> },
    Since { removed_since_ns: u64, removed_since: Option<String> },
}

impl UndeleteArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let dry_run = self.dry_run;
        let progress = Progress::new();
        let trees = context
            .printing(context.client().await?, move |out, event| print_event(dry_run, out, event))
            .progress(&progress);
        let options = UndeleteOptions::new()
            .at(self.at.time(trees.client(), std::slice::from_ref(&self.path)).await?)
            .to(self.to.clone())
            .inode(self.inode)
            .recursive(self.recursive)
            .replace(self.replace)
            .copy_moved(self.copy)
            .dry_run(dry_run);
        let result = progress::with_name_count(&progress, trees.undelete(&self.path, &options)).await;
        let undeleted = *result.as_ref().unwrap_or_else(|failed| failed.summary());
        if result.is_ok() && !dry_run {
            exposure::note(
                &context.out,
                trees.client(),
                self.to.as_ref().unwrap_or(&self.path),
                &Exposure::default(),
            )
            .await;
        }
        context.out.note(result).and(self.print(&context.out, &undeleted))
    }

    fn print(&self, out: &Out, undeleted: &Undeleted) -> Outcome {
        let path = self.to.as_ref().unwrap_or(&self.path);
        let &Undeleted { inode, contents, directories, files, refused, elsewhere, copied, .. } = undeleted;
        if let Some(inode) = inode.filter(|_| self.json.json) {
            let contents = contents.map(|contents| match contents {
                UndeletedContents::AsOf(at) => JsonContents::AsOf { as_of_ns: at.0, as_of: json_time(at) },
                UndeletedContents::Removed { since, .. } => {
                    JsonContents::Since { removed_since_ns: since.0, removed_since: json_time(since) }
                }
            });
            let path = JsonPath::of(path.as_bytes());
            let inode = inode.to_string();
            out.json(&JsonUndeleteReport {
                path,
                inode,
                directories,
                files,
                refused,
                elsewhere,
                copied,
                contents,
            })?;
        } else if let Some(contents) = contents {
            let restore = if self.dry_run { "would restore" } else { "restored" };
            let counted = counts([
                (directories, "directory", "directories"),
                (files, "file", "files"),
                (copied, "copy", "copies"),
            ]);
            let when = match contents {
                UndeletedContents::AsOf(at) => format!("as of {}", times::readable(at)),
                UndeletedContents::Removed { since, .. } => format!("deleted at {}", times::readable(since)),
            };
            out.line(format_args!("{path}: {restore} {}, {when}", counted.as_deref().unwrap_or("nothing")))?;
        } else if inode.is_some_and(InodeId::is_directory) && !self.dry_run && stderr().is_terminal() {
            out.remark(format_args!(
                "note: {path} was restored empty; with -r, undelete also restores its contents"
            ));
        }
        Ok(())
    }
}

fn print_event(dry_run: bool, out: &Out, event: Event<'_>) -> Outcome {
    let (mark, path, inode) = match event {
        Event::Undeleted { path, inode } if dry_run => ("+ ", path, inode),
        Event::Displaced { path, inode } if dry_run => ("- ", path, inode),
        Event::StaysElsewhere { path, inode, now } => {
            let words = if inode.is_directory() {
                format!(
                    "was moved to {now} and is left there unchanged; --copy puts a copy of the earlier version here"
                )
            } else {
                format!("was moved to {now} and stays there; --copy puts a copy here")
            };
            CommandFailure::refused(path, words).print(out.command);
            return Ok(());
        }
        _ => return Ok(()),
    };
    out.named_line(mark, &path.to_bytes(), None, if inode.is_directory() { b"/" } else { b"" })
}
