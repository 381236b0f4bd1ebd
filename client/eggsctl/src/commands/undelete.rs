//! `undelete`: restores what was deleted, one name or a whole tree.

use clap::Args;
use eggs_client::internal::Exposure;
use eggs_proto::{InodeId, Time};
use eggs_trees::path::quoted;
use eggs_trees::{
    ClusterPath, Event, Progress, Trees, UndeleteOptions, Undeleted, UndeletedContents, glob, times,
};
use serde::Serialize;

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::exposure;
use crate::failure::{CommandFailure, Outcome};
use crate::output::{JsonPath, Out, count, counts, json_time};
use crate::progress;

/// The note about a directory that was restored empty counts at most this many deleted files.
const COUNTED_FILES_MAX: u64 = 10_000;

/// Restore what was deleted
///
/// Without --at, this undoes the latest deletion of the name. History does not change: it still shows when
/// the name was missing. If the name is taken, the command fails: choose another name with --to, or delete
/// the entry that has the name now with --replace. Deleted directories above the name are restored too, without
/// their other contents.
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
/// `eggsctl find --deleted` lists what can be restored, and `eggsctl log` lists the versions of one name.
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
    /// The deleted paths; `*`, `?` and `[a-z]` match deleted names
    #[arg(required = true, value_name = "PATH", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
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
    pub fn replaces(&self) -> bool {
        self.replace
    }

    pub async fn run(self, context: &CommandContext) -> Outcome {
        let dry_run = self.dry_run;
        if self.paths.len() > 1 && (self.to.is_some() || self.inode.is_some()) {
            return Err(CommandFailure::Usage("--to and --inode take only one PATH".to_owned()));
        }
        let progress = Progress::new();
        let trees = context
            .printing(context.client().await?, move |out, event| print_event(dry_run, out, event))
            .progress(&progress);
        let at = self.at.time(trees.client(), &self.paths).await?;
        let paths = self.expand(&trees, at).await?;
        let options = UndeleteOptions::new()
            .at(at)
            .to(self.to.clone())
            .inode(self.inode)
            .recursive(self.recursive)
            .replace(self.replace)
            .copy_moved(self.copy)
            .parents(true)
            .dry_run(dry_run);
        // A single path prints a JSON object. Several paths or a pattern print an array.
        let is_list = paths != self.paths || paths.len() > 1;
        for path in &paths {
            let result = progress::with_name_count(&progress, trees.undelete(path, &options)).await;
            let undeleted = *result.as_ref().unwrap_or_else(|failed| failed.summary());
            let path = self.to.as_ref().unwrap_or(path);
            if result.is_ok() && !dry_run {
                exposure::note(&context.out, trees.client(), path, &Exposure::default()).await;
                note_remaining(&context.out, &trees, path, &undeleted).await;
            }
            context.out.note(result).and(self.print(&context.out, path, &undeleted, is_list))?;
        }
        if is_list && self.json.json { context.out.json_end() } else { Ok(()) }
    }

    /// Replaces each pattern with the names that match it: those that existed at the instant `at`, or else
    /// those that are deleted now.
    async fn expand(&self, trees: &Trees, at: Time) -> Outcome<Vec<ClusterPath>> {
        if self.to.is_some() || self.inode.is_some() {
            return Ok(self.paths.clone());
        }
        Ok(glob::expand_restorable(&trees.client().at(at), &self.paths).await?)
    }

    fn print(&self, out: &Out, path: &ClusterPath, undeleted: &Undeleted, is_list: bool) -> Outcome {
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
            let report =
                JsonUndeleteReport { path, inode, directories, files, refused, elsewhere, copied, contents };
            if is_list { out.json_row(&report)? } else { out.json(&report)? }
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
            out.sentence(format_args!(
                "{path}: {restore} {}, {when}",
                counted.as_deref().unwrap_or("nothing")
            ))?;
        } else if is_list && inode.is_some() && !self.dry_run {
            out.line(format_args!("{path}: restored"))?;
        }
        Ok(())
    }
}

/// Says how many files are still deleted in a directory that was restored without its contents.
async fn note_remaining(out: &Out, trees: &Trees, path: &ClusterPath, undeleted: &Undeleted) {
    if undeleted.contents.is_some()
        || undeleted.copied > 0
        || !undeleted.inode.is_some_and(InodeId::is_directory)
    {
        return;
    }
    let Ok(files @ 1..) = trees.deleted_files(path, COUNTED_FILES_MAX).await else { return };
    let least = if files == COUNTED_FILES_MAX { "at least " } else { "" };
    let files = count(files, "file in it is", "files in it are");
    let command = format!("eggsctl undelete -r {}", quoted(path.as_bytes()));
    out.remark(format_args!(
        "note: {path} was restored empty, and {least}{files} still deleted; `{command}` restores its contents"
    ));
}

fn print_event(dry_run: bool, out: &Out, event: Event<'_>) -> Outcome {
    let (mark, path, inode) = match event {
        Event::Undeleted { path, inode } if dry_run => ("+ ", path, inode),
        Event::Undeleted { path, .. } => {
            out.list(format_args!("restored {path}"));
            return Ok(());
        }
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
