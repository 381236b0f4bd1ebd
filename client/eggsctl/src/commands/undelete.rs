//! `undelete`: brings back what was deleted, one name or a whole tree.

mod search;
mod tree;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use clap::Args;
use eggs_client::{Client, ClientError, Refusal};
use eggs_proto::{InodeId, Time};
use serde::Serialize;

use self::search::search;
use self::tree::{ENTRIES_MAX, Node, Plan, UndeleteTree};
use crate::cli::{AtArg, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome};
use crate::output::{JsonPath, json_time};
use crate::paths::ClusterPath;
use crate::progress;
use crate::times;

/// Bring back what was deleted
///
/// Without --at, this undoes the latest deletion of the name. The past does not change: it still shows when the name
/// was missing. If the name is taken, the command refuses: choose another name with --to, or delete what has the name
/// now with --replace.
///
/// A directory comes back empty, with its dead entries. With -r its contents come back as they were before the `rm -r`
/// that removed it. (If it was removed in another way, the last deletions in it that follow one another within a
/// minute, up to its own, count as one removal.)
///
/// With -r and --at, everything comes back that was in a directory at that time and was deleted since, whatever names
/// it had meanwhile, also if the directory still exists. What was moved out of the directory stays where it is, and is
/// named. With --copy, a copy of it comes back to its old place. Newer files and changed permissions stay, too:
/// `eggsctl sync --at TIME --delete eggs:/PATH eggs:/PATH` makes a directory exactly as it was.
///
/// `eggsctl ls --dead --deleted` lists what can be undeleted in a directory, and `eggsctl log` the versions of one
/// name.
#[derive(Debug, Args)]
#[command(after_help = format!("Times are {}.", times::FORMS))]
pub struct Undelete {
    #[command(flatten)]
    at: AtArg,
    /// Bring it back under exactly this name
    #[arg(long, value_name = "NEWPATH", value_parser = crate::paths::parser())]
    to: Option<ClusterPath>,
    /// Bring back the contents of a directory, too
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Delete what has a name that is needed
    #[arg(long)]
    replace: bool,
    /// With --at: copy what was moved away back to its old place
    #[arg(long, requires = "at")]
    copy: bool,
    /// Change nothing: print what would come back (+), what would be deleted for it (-), and why the rest would not
    /// come back
    #[arg(short = 'n', long, conflicts_with = "json")]
    dry_run: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// What was deleted
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
}

#[derive(Debug, Serialize)]
struct JsonReport {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    directories: u64,
    files: u64,
    refused: u64,
    /// Entries that were moved away, and stay there.
    elsewhere: u64,
    /// Entries that were moved away, and were copied back.
    copied: u64,
    /// With -r: the instant of the tree that came back, or the time at which its removal began.
    #[serde(flatten)]
    what: Option<JsonWhat>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum JsonWhat {
    AsOf { as_of_ns: u64, as_of: Option<String> },
    Since { removed_since_ns: u64, removed_since: Option<String> },
}

impl Undelete {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        let at = self.at.time(client, std::slice::from_ref(&self.path)).await?;
        let counts = Arc::new(Counts::default());
        let copier =
            (context.trees().await?, eggs_trees::CopyOptions::new().at(at).no_clobber(!self.replace));
        let mut tree = UndeleteTree {
            command: context.command,
            client: client.clone(),
            // This is known once the directory itself is back.
            what: What::AsOf(at),
            replace: self.replace,
            copier: self.copy.then_some(copier),
            plan: self.dry_run.then(|| Plan::new(context.out())),
            counts: counts.clone(),
            moved: Mutex::default(),
        };
        let (root, path) = match self.living_directory(client, at).await? {
            Some(inode) => (inode, self.path.clone()),
            None => self.one(client, at, &tree).await?,
        };
        let what = root.what.filter(|_| self.recursive && root.inode.is_directory());
        let outcome = match what {
            Some(what) => {
                tree.what = what;
                // The directory around it matters only for its own name.
                let node = Node { directory: root.inode, inode: root.inode, path: (&path).into() };
                progress::beside(|| so_far(&counts), Arc::new(tree).run(node)).await
            }
            None => Ok(()),
        };
        let mut out = context.out();
        let count = |counter: &AtomicU64| counter.load(Relaxed);
        let printed = if self.json.json {
            out.json(&JsonReport {
                path: JsonPath::of(path.as_bytes()),
                inode: root.inode.to_string(),
                directories: count(&counts.directories),
                files: count(&counts.files),
                refused: count(&counts.refused),
                elsewhere: count(&counts.elsewhere),
                copied: count(&counts.copied),
                what: what.map(What::json),
            })
        } else if let Some(what) = what {
            let (directories, files) = (count(&counts.directories), count(&counts.files));
            let copied = match count(&counts.copied) {
                0 => String::new(),
                copied => format!(", {copied} copied"),
            };
            let are = if self.dry_run { "would be" } else { "are" };
            out.line(format_args!(
                "{path}: {directories} directories and {files} files {are} back{copied}, {what}"
            ))
        } else {
            Ok(())
        };
        // A closed pipe is no failure, and must not hide one.
        outcome.and(printed.and_then(|()| out.finish()))
    }

    /// With -r: the directory that has the name now, if there is one. Without --at, only one that was undeleted,
    /// perhaps not completely.
    async fn living_directory(&self, client: &Client, at: Time) -> Outcome<Option<Root>> {
        if !self.recursive || self.to.is_some() || self.path.is_root() && at.is_unset() {
            return Ok(None);
        }
        if at.is_unset() {
            return match client.undone_removal(self.path.as_bytes()).await {
                Ok(undone) => {
                    let what =
                        |(inode, since, until)| Root { inode, what: Some(What::Removed { since, until }) };
                    Ok(undone.map(what))
                }
                Err(error) if error.refusal().is_some() => Ok(None),
                Err(error) => Err(failure(&self.path, error)),
            };
        }
        let now = client.resolve(self.path.as_bytes()).await;
        match now {
            // Only if it is the directory that was there at that time.
            Ok(inode) if inode.is_directory() => match client.resolve_at(self.path.as_bytes(), at).await {
                Ok(then) if then.inode == inode => Ok(Some(Root { inode, what: Some(What::AsOf(at)) })),
                Ok(_) => Ok(None),
                Err(error) => Err(failure(&self.path, error)),
            },
            Ok(_) => Ok(None),
            Err(error) if matches!(error.refusal(), Some(Refusal::NotFound | Refusal::NotDirectory)) => {
                Ok(None)
            }
            Err(error) => Err(failure(&self.path, error)),
        }
    }

    /// Brings back the name itself.
    async fn one(&self, client: &Client, at: Time, tree: &UndeleteTree) -> Outcome<(Root, ClusterPath)> {
        let (death, directory) = match client.death_of(self.path.as_bytes(), at).await {
            Ok(death) => (Some(death.clone()), death.directory),
            Err(error) if error.is_not_found() && at.is_unset() => {
                return Err(self.not_found(client, error).await);
            }
            Err(error) if error.refusal() == Some(Refusal::NotOwned) && !at.is_unset() => {
                let there = client.resolve_at(self.path.as_bytes(), at).await;
                let there = there.map_err(|error| failure(&self.path, error))?;
                let wanted = BTreeSet::from([there.inode]);
                // Most likely it was given another name near by.
                let above = (&self.path.parent()).into();
                let near = (there.directory, &above);
                let mut found = search(client, near, at.next(), wanted, ENTRIES_MAX, tree.command).await?;
                let death = found.deaths.remove(&there.inode);
                if death.is_none() && !self.copy {
                    return Err(explained(failure(&self.path, error), "--copy puts a copy here"));
                }
                (death, there.directory)
            }
            Err(error) => return Err(failure(&self.path, error)),
        };
        let path = self.to.clone().unwrap_or_else(|| self.path.clone());
        path.name().ok_or_else(|| Failure::refused(&path, "file exists"))?;
        let directory = match &self.to {
            None => directory,
            Some(to) => {
                let above = to.parent();
                let found = client.directory(above.as_bytes()).await;
                found.map_err(|error| failure(&above, error))?.inode()
            }
        };
        let Some(death) = death else {
            if !self.recursive {
                let there = client.resolve_at(self.path.as_bytes(), at).await;
                if there.is_ok_and(|there| there.inode.is_directory()) {
                    return Err(Failure::refused(&self.path, "is a directory; -r copies what was in it"));
                }
            }
            let there = client.resolve_at(self.path.as_bytes(), at).await;
            let inode = there.map_err(|error| failure(&self.path, error))?.inode;
            tree.elsewhere(&Node { directory, inode, path: (&path).into() }, None).await?;
            // The copy is complete.
            return Ok((Root { inode, what: None }, path));
        };
        // This must be known before the directory is back, because its own deletion is the end of the removal.
        let what = match at.is_unset() {
            false => Some(What::AsOf(at)),
            true if death.target.is_directory() && self.recursive => {
                let began = client.removal_began(&death).await;
                let since = began.map_err(|error| failure(&self.path, error))?;
                Some(What::Removed { since, until: death.died_at })
            }
            true => None,
        };
        tree.one(&death, &Node { directory, inode: death.target, path: (&path).into() }).await?;
        Ok((Root { inode: death.target, what }, path))
    }

    /// Why nothing of that path is found now.
    async fn not_found(&self, client: &Client, error: ClientError) -> Failure {
        let above = self.path.parent();
        match client.resolve(above.as_bytes()).await {
            Err(gone) if gone.is_not_found() => Failure::refused(
                &above,
                "was deleted, too: undelete it first, or name a time at which everything was there (--at) and a new path (--to)",
            ),
            _ => failure(&self.path, error),
        }
    }
}

/// Adds to a refusal what it means for the user.
fn explained(failure: Failure, words: &str) -> Failure {
    match failure {
        Failure::Refused { subject, reason } => Failure::refused(subject, format!("{reason}; {words}")),
        other => other,
    }
}

/// The directory that came back, and which contents should follow.
struct Root {
    inode: InodeId,
    what: Option<What>,
}

#[derive(Debug, Clone, Copy)]
enum What {
    /// Everything that was there at this instant and was deleted since.
    AsOf(Time),
    /// The last entry of every name before the end of a removal, if it was deleted in that removal.
    Removed { since: Time, until: Time },
}

impl What {
    /// Earlier deletions do not matter.
    fn since(self) -> Time {
        match self {
            What::AsOf(at) => at.next(),
            What::Removed { since, .. } => since,
        }
    }

    /// Deletions from this instant on do not matter either. Unset: all later ones matter.
    fn until(self) -> Time {
        match self {
            What::AsOf(_) => Time::ZERO,
            What::Removed { until, .. } => until.next(),
        }
    }

    fn json(self) -> JsonWhat {
        match self {
            What::AsOf(at) => JsonWhat::AsOf { as_of_ns: at.0, as_of: json_time(at) },
            What::Removed { since: at, .. } => {
                JsonWhat::Since { removed_since_ns: at.0, removed_since: json_time(at) }
            }
        }
    }
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            What::AsOf(at) => write!(f, "as of {}", times::rfc3339(*at)),
            What::Removed { since: at, .. } => write!(f, "removed since {}", times::rfc3339(*at)),
        }
    }
}

#[derive(Debug, Default)]
struct Counts {
    directories: AtomicU64,
    files: AtomicU64,
    refused: AtomicU64,
    elsewhere: AtomicU64,
    copied: AtomicU64,
}

/// The progress in words.
fn so_far(counts: &Counts) -> String {
    let (directories, files) = (counts.directories.load(Relaxed), counts.files.load(Relaxed));
    format!("{directories} directories and {files} files so far")
}
