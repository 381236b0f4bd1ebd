//! `snapshot`: keeps directories readable as they were at an instant.

use std::ffi::OsStr;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use eggs_client::ListedSnapshot;
use eggs_proto::{InodeId, Time};
use eggs_trees::path::{escape, quoted};
use eggs_trees::times::{self, Typed};
use eggs_trees::{ClusterPath, Moment, SnapshotOf, SnapshotOptions, Trees};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::args::{AtArg, JsonFlag, SecretArgs};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::moment;
use crate::output::{json_time, table, warn};

/// Keep directories readable as they are now
///
/// A snapshot is created instantly and takes no space by itself, however large the directory is. Until the
/// snapshot is removed, everything in it is kept, even if it is deleted or replaced, regardless of policies.
/// Read a snapshot by its name, under the path that the directory had at the time: eggsctl ls --at NAME PATH
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(subcommand)]
    command: SnapshotSubcommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotSubcommand {
    /// Keep a directory as it is now, with everything below it
    Create(SnapshotCreate),
    /// List snapshots, including snapshots created by policies
    #[command(visible_alias = "list")]
    Ls(SnapshotList),
    /// Remove a snapshot. Data that only this snapshot kept is deleted permanently, and its space is freed
    #[command(visible_alias = "remove")]
    Rm(SnapshotRemove),
}

#[derive(Debug, Args)]
struct SnapshotCreate {
    #[command(flatten)]
    at: AtArg,
    /// Remove the snapshot after this time, or on this date: 7d, 12h, 2027-06-30
    #[arg(long = "for", visible_alias = "expires", value_name = "TIME", value_parser = lifetime)]
    lasts: Option<Duration>,
    /// Lock the snapshot for the time of --for: no login can remove it or purge its contents, not even an
    /// admin's. With --at NAME, this locks the existing snapshot NAME, or extends its lock
    #[arg(long, requires = "lasts")]
    locked: bool,
    /// Confirm a lock of more than a year
    #[arg(long, requires = "locked")]
    yes: bool,
    #[command(flatten)]
    json: JsonFlag,
    /// A name for the snapshot. If the name is also a valid time, such as monday, read the snapshot with --at
    /// snapshot:NAME
    #[arg(value_name = "NAME")]
    name: String,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::args::path(), default_value = "/")]
    path: ClusterPath,
}

#[derive(Debug, Args)]
struct SnapshotList {
    #[command(flatten)]
    json: JsonFlag,
    /// List only snapshots of directories that have or had this path
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: Option<ClusterPath>,
}

#[derive(Debug, Args)]
struct SnapshotRemove {
    /// Remove the snapshot even if it is locked. Needs the cluster secret
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    secret: SecretArgs,
    /// The name, as `snapshot ls` prints it
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    /// The directory, as `snapshot ls` prints it, or the path under which it was deleted
    #[arg(value_name = "PATH", value_parser = OsStringValueParser::new().try_map(|typed| DirectoryArg::typed(&typed)), default_value = "/")]
    path: DirectoryArg,
    /// The second word of `inode 0x…`, if it was typed without quotes
    #[arg(hide = true)]
    inode: Option<InodeId>,
}

/// A directory, as `snapshot ls` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DirectoryArg {
    Path(ClusterPath),
    /// `inode 0x…`, which is printed for a snapshot that has no path and whose directory was deleted. Holds
    /// `None` if the number is in the next argument.
    Inode(Option<InodeId>),
}

impl DirectoryArg {
    fn typed(typed: &OsStr) -> Result<DirectoryArg, String> {
        let text = typed.to_str().unwrap_or_default();
        let number = text.strip_prefix("inode").unwrap_or(text).trim();
        match number.parse() {
            Ok(inode) if number.starts_with("0x") => Ok(DirectoryArg::Inode(Some(inode))),
            _ if text == "inode" => Ok(DirectoryArg::Inode(None)),
            _ => crate::args::typed_path(typed).map(DirectoryArg::Path),
        }
    }
}

#[derive(Debug, Serialize)]
struct JsonSnapshot {
    name: String,
    inode: String,
    /// The path of the directory when the snapshot was created. For a snapshot created by a policy, this is
    /// the current path, or `inode 0x…` if the directory was deleted.
    path: String,
    /// The instant of the snapshot, as `--at` accepts it.
    at_ns: u64,
    at: Option<String>,
    /// When the snapshot expires, or null if it stays until it is removed manually.
    until: Option<String>,
    /// End of the snapshot's lock, or null if the snapshot is not locked.
    locked_until: Option<String>,
    made_by: String,
}

impl JsonSnapshot {
    fn of(snapshot: &eggs_client::Snapshot, locked_until: Option<Time>) -> JsonSnapshot {
        JsonSnapshot {
            name: snapshot.name.clone(),
            inode: snapshot.directory.to_string(),
            path: snapshot.path.clone(),
            at_ns: snapshot.instant.0,
            at: json_time(snapshot.instant),
            until: snapshot.until.and_then(json_time),
            locked_until: locked_until.and_then(json_time),
            made_by: snapshot.made_by.clone(),
        }
    }
}

impl SnapshotArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        match self.command {
            SnapshotSubcommand::Create(create) => create.run(context).await,
            SnapshotSubcommand::Ls(list) => list.run(context).await,
            SnapshotSubcommand::Rm(remove) => remove.run(context).await,
        }
    }
}

impl SnapshotRemove {
    async fn run(self, context: &CommandContext) -> Outcome {
        let of = match (self.path, self.inode) {
            (DirectoryArg::Path(path), None) => SnapshotOf::Path(path),
            (DirectoryArg::Inode(Some(inode)), None) | (DirectoryArg::Inode(None), Some(inode)) => {
                SnapshotOf::Inode(inode)
            }
            _ => {
                let words = "PATH is a path or `inode 0x…`, as `snapshot ls` prints it";
                return Err(CommandFailure::Usage(words.to_owned()));
            }
        };
        if self.force {
            let trees = Trees::new(&context.daemon(&self.secret).await?);
            return Ok(trees.remove_locked_snapshot(&self.name, &of).await?);
        }
        Ok(context.trees().await?.remove_snapshot(&self.name, &of).await?)
    }
}

/// Parses the value of `--for`.
fn lifetime(text: &str) -> Result<Duration, String> {
    match moment::typed_lifetime(text)? {
        lasts if lasts <= moment::AHEAD_MAX => Ok(lasts),
        _ => Err("at most 100 years; without --for, a snapshot stays until you remove it".to_owned()),
    }
}

impl SnapshotCreate {
    async fn run(self, context: &CommandContext) -> Outcome {
        if self.name.starts_with('/') && self.path.is_root() {
            let command = format!("eggsctl snapshot create NAME {}", eggs_trees::path::quoted(&self.name));
            return Err(CommandFailure::refused(&self.name, format!("a snapshot needs a name: `{command}`")));
        }
        if self.locked && !self.yes {
            moment::check_unconfirmed_lock(self.lasts)?;
        }
        let trees = context.trees().await?;
        let at = self.at.time(trees.client(), std::slice::from_ref(&self.path)).await?;
        let options = SnapshotOptions::new().at(at).lifetime(self.lasts);
        let (made, locked_until) = if self.locked {
            let listed = trees.create_locked_snapshot(&self.name, &self.path, &options).await?;
            (listed.snapshot, listed.locked_until)
        } else {
            (trees.create_snapshot(&self.name, &self.path, &options).await?, None)
        };
        let when = |until| times::in_words(until, trees.client().date());
        let end = match locked_until {
            Some(until) => Some(format!("; it is locked until {}", when(until))),
            None => made.until.map(|until| format!("; it expires at {}", when(until))),
        };
        if Typed::parse(&made.name).is_ok() && Moment::of_snapshot(&made.name) != made.name {
            warn(&moment::is_a_time(&made.name));
        }
        if self.json.json {
            context.out.json(&JsonSnapshot::of(&made, locked_until))
        } else {
            context.out.sentence(format_args!(
                "{}: read it with --at {} or --at {}{}",
                escape(made.name.as_bytes()),
                quoted(Moment::of_snapshot(&made.name)),
                times::rfc3339(made.instant),
                end.unwrap_or_default()
            ))
        }
    }
}

impl SnapshotList {
    async fn run(&self, context: &CommandContext) -> Outcome {
        let all = context.trees().await?.listed_snapshots(self.path.as_ref()).await?;
        if self.json.json {
            let rows = all.iter().map(|listed| JsonSnapshot::of(&listed.snapshot, listed.locked_until));
            return context.out.json(&rows.collect::<Vec<_>>());
        }
        if all.is_empty() {
            return context.out.line("no snapshots");
        }
        let zone = TimeZone::system();
        let local = |time: Time| times::local(time, &zone);
        let rows = all.iter().map(|ListedSnapshot { snapshot, locked_until, .. }| {
            let until = snapshot.until.map_or_else(|| "-".to_owned(), local);
            // Scripts rely on the columns, so the lock is shown in the UNTIL column instead of a new column.
            let until = match *locked_until {
                None => until,
                Some(_) if *locked_until == snapshot.until => format!("{until} (locked)"),
                Some(lock) => format!("{until} (locked until {})", local(lock)),
            };
            [
                escape(snapshot.name.as_bytes()),
                times::rfc3339(snapshot.instant),
                until,
                escape(snapshot.made_by.as_bytes()),
                snapshot.path.clone(),
            ]
        });
        context.out.line(table(["NAME", "TIME", "UNTIL", "BY", "PATH"], &[], rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_lifetime_is_limited_to_printable_dates() {
        let until = times::now().saturating_add(lifetime("100y").unwrap());
        assert!(times::rfc3339(until).starts_with("21"));
        assert!(lifetime("300y").unwrap_err().contains("at most 100 years"));
    }

    #[test]
    fn directory_arg_accepts_output_of_snapshot_ls() {
        let inode = InodeId(0x1ee0_0000_0000_0002);
        for typed in [format!("inode {inode}"), format!("{inode}")] {
            assert_eq!(
                DirectoryArg::typed(OsStr::new(&typed)),
                Ok(DirectoryArg::Inode(Some(inode))),
                "{typed}"
            );
        }
        assert_eq!(DirectoryArg::typed(OsStr::new("inode")), Ok(DirectoryArg::Inode(None)));
        assert_eq!(
            DirectoryArg::typed(OsStr::new("/inode")),
            ClusterPath::parse(b"/inode").map(DirectoryArg::Path)
        );
        for wrong in ["", "12", "data", "inode x", "0x"] {
            assert!(DirectoryArg::typed(OsStr::new(wrong)).is_err(), "{wrong}");
        }
    }
}
