//! `snapshot`: keeps directories readable as they were at an instant.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use clap::{Args, Subcommand};
use eggs_client::{Client, ListOptions};
use eggs_proto::{InodeId, Time};
use jiff::tz::TimeZone;
use serde::Serialize;

use super::log::Places;
use crate::cli::{AtArg, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Failure, Outcome};
use crate::moment::{self, Moment};
use crate::output::{json_time, table, table_text, warn};
use crate::past;
use crate::paths::{ClusterPath, escape, quoted};
use crate::times::{self, Typed};

/// The most directories that a refusal names.
const NAMED_MAX: usize = 8;

/// Keep directories readable as they are now
///
/// A snapshot is made at once and takes no space by itself, however large the directory is. Until it is removed,
/// everything that was there is kept, also if it is deleted or replaced, whatever policies say. Read it by its name,
/// under the path that the directory had then: eggsctl ls --at NAME PATH
#[derive(Debug, Args)]
pub struct Snapshot {
    #[command(subcommand)]
    command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
enum SnapshotCommand {
    /// Keep a directory as it is now, with everything below it
    Create(SnapshotCreate),
    /// List snapshots, including those that policies make
    Ls(SnapshotList),
    /// Remove a snapshot. What only this one kept is deleted for good, and its space becomes free
    Rm(SnapshotRemove),
}

#[derive(Debug, Args)]
struct SnapshotCreate {
    #[command(flatten)]
    at: AtArg,
    /// Remove the snapshot after this time: 7d, 12h
    #[arg(long = "for", value_name = "TIME", value_parser = lifetime)]
    lasts: Option<Duration>,
    #[command(flatten)]
    json: JsonFlag,
    /// A name for the snapshot. If it reads as a time, as monday does, the snapshot is read with --at snapshot:NAME
    #[arg(value_name = "NAME")]
    name: String,
    /// The directory
    #[arg(value_name = "PATH", value_parser = crate::paths::parser(), default_value = "/")]
    path: ClusterPath,
}

#[derive(Debug, Args)]
struct SnapshotList {
    #[command(flatten)]
    json: JsonFlag,
    /// Only snapshots of directories that have or had this path
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: Option<ClusterPath>,
}

#[derive(Debug, Args)]
struct SnapshotRemove {
    /// The name, as `snapshot ls` prints it
    #[arg(value_name = "SNAPSHOT")]
    name: String,
    /// The directory, as `snapshot ls` prints it, or the path under which it was deleted
    #[arg(value_name = "PATH", value_parser = Place::parser(), default_value = "/")]
    path: Place,
    /// The second word of `inode 0x…`, if it was typed without quotes
    #[arg(hide = true)]
    inode: Option<InodeId>,
}

/// A directory, as `snapshot ls` prints it.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Place {
    Path(ClusterPath),
    /// `inode 0x…`: the directory of a snapshot without a path was deleted. `None`: the number is the next argument.
    Inode(Option<InodeId>),
}

impl Place {
    fn parser() -> impl clap::builder::TypedValueParser<Value = Place> {
        use clap::builder::TypedValueParser as _;
        clap::builder::OsStringValueParser::new().try_map(|typed| Place::typed(&typed))
    }

    fn typed(typed: &OsStr) -> Result<Place, String> {
        let text = typed.to_str().unwrap_or_default();
        let number = text.strip_prefix("inode").unwrap_or(text).trim();
        match number.parse() {
            Ok(inode) if number.starts_with("0x") => Ok(Place::Inode(Some(inode))),
            _ if text == "inode" => Ok(Place::Inode(None)),
            _ => ClusterPath::typed(typed).map(Place::Path),
        }
    }
}

#[derive(Debug, Serialize)]
struct JsonSnapshot {
    name: String,
    inode: String,
    /// The path of the directory when the snapshot was made; if a policy has made it, the present path, or
    /// `inode 0x…` if the directory was deleted.
    path: String,
    /// The time for `--at`.
    at_ns: u64,
    at: Option<String>,
    /// Null if it stays until people remove it.
    until: Option<String>,
    made_by: String,
}

impl JsonSnapshot {
    fn of(snapshot: &eggs_client::Snapshot) -> JsonSnapshot {
        JsonSnapshot {
            name: snapshot.name.clone(),
            inode: snapshot.directory.to_string(),
            path: snapshot.path.clone(),
            at_ns: snapshot.instant.0,
            at: json_time(snapshot.instant),
            until: snapshot.until.and_then(json_time),
            made_by: snapshot.made_by.clone(),
        }
    }
}

impl Snapshot {
    pub async fn run(self, context: &Context) -> Outcome {
        let client = context.client().await?;
        match self.command {
            SnapshotCommand::Create(create) => create.run(context, client).await,
            SnapshotCommand::Ls(list) => list.run(context, client).await,
            SnapshotCommand::Rm(remove) => remove.run(client).await,
        }
    }
}

impl SnapshotRemove {
    async fn run(self, client: &Client) -> Outcome {
        let SnapshotRemove { name, path, inode } = self;
        let (place, found) = match (path, inode) {
            (Place::Path(path), None) => (path.to_string(), Found::by(client, &path, Some(&name)).await?),
            (Place::Inode(Some(inode)), None) | (Place::Inode(None), Some(inode)) => {
                let mut snapshots = client.snapshots().await.map_err(|error| failure("", error))?;
                snapshots.retain(|snapshot| snapshot.directory == inode && snapshot.name == name);
                (format!("inode {inode}"), Found { there: None, snapshots })
            }
            _ => {
                let words = "PATH is a path or `inode 0x…`, as `snapshot ls` prints it";
                return Err(Failure::Usage(words.to_owned()));
            }
        };
        let directory = found.only_one(&name).map_err(|reason| Failure::refused(&place, reason))?;
        client.remove_snapshot(directory, &name).await.map_err(|error| failure(&place, error))?;
        past::collect_soon(client, directory, &place).await
    }
}

/// The value of `--for`.
fn lifetime(text: &str) -> Result<Duration, String> {
    /// A hundred years. Times are printed up to the year 2262.
    const MAX: Duration = Duration::from_secs(36_525 * 24 * 3600);
    match times::typed_age(text)? {
        lasts if lasts <= MAX => Ok(lasts),
        _ => Err("at most 100 years; without --for, a snapshot stays until you remove it".to_owned()),
    }
}

/// The snapshots that a path stands for.
struct Found {
    /// The directory that has the path now.
    there: Option<InodeId>,
    snapshots: Vec<eggs_client::Snapshot>,
}

impl Found {
    /// Finds the snapshots of the directory that has the path now, and of others that had it: a directory may have been moved or deleted
    /// since, and its snapshots still take space. With a name, finds only those that `snapshot rm` can remove.
    async fn by(client: &Client, path: &ClusterPath, name: Option<&str>) -> Outcome<Found> {
        let directory = match client.directory(path.as_bytes()).await {
            // It is not known what is there.
            Err(error) if error.refusal().is_none() => return Err(failure(path, error)),
            directory => directory.map(|directory| directory.inode()),
        };
        let there = directory.as_ref().ok().copied();
        let mut all = client.snapshots().await.map_err(|error| failure("", error))?;
        all.retain(|snapshot| name.is_none_or(|name| snapshot.name == name));
        let (mut snapshots, others) = by_path(all, there, &escape(path.as_bytes()));
        // `snapshot rm` takes what `snapshot ls` prints with this path, if there is any. `snapshot ls` prints the inodes of deleted
        // directories whose snapshots have no path.
        if snapshots.is_empty() || name.is_none() {
            snapshots.extend(of_deleted(client, path, others).await?);
        }
        match directory {
            Err(error) if snapshots.is_empty() && error.is_not_found() => {
                let which = name.map(|name| format!(" {name}")).unwrap_or_default();
                let why = format!(
                    "no such file or directory, and none that was deleted there has a snapshot{which}"
                );
                Err(Failure::refused(path, why))
            }
            Err(error) if snapshots.is_empty() => Err(failure(path, error)),
            _ => Ok(Found { there, snapshots }),
        }
    }

    /// The directory whose snapshot `name` is removed. If several directories have one, the user must say which, because nothing brings
    /// back what only a snapshot has kept.
    fn only_one(mut self, name: &str) -> Result<InodeId, String> {
        match &self.snapshots[..] {
            [] => return Err(format!("the directory has no snapshot {name}")),
            [snapshot] if self.there.is_none_or(|there| there == snapshot.directory) => {
                return Ok(snapshot.directory);
            }
            _ => self.snapshots.sort_by_key(|snapshot| Reverse(snapshot.instant)),
        }
        let words = |snapshot: &eggs_client::Snapshot| {
            let there = if self.there == Some(snapshot.directory) { "there now, " } else { "" };
            format!("{} ({there}snapshot of {})", snapshot.directory, times::rfc3339(snapshot.instant))
        };
        let named: Vec<String> = self.snapshots.iter().take(NAMED_MAX).map(words).collect();
        Err(format!(
            "which snapshot {name}? Directories that have or had this path have {}; type the inode of one instead of the path: {}",
            self.snapshots.len(),
            named.join(", ")
        ))
    }
}

/// Separates the snapshots of the directory that has a path now, and those that were made under the path, from all others.
fn by_path(
    snapshots: Vec<eggs_client::Snapshot>,
    there: Option<InodeId>,
    path: &str,
) -> (Vec<eggs_client::Snapshot>, Vec<eggs_client::Snapshot>) {
    snapshots.into_iter().partition(|snapshot| there == Some(snapshot.directory) || snapshot.path == path)
}

/// Those of the snapshots whose directories were deleted under a path.
async fn of_deleted(
    client: &Client,
    path: &ClusterPath,
    mut snapshots: Vec<eggs_client::Snapshot>,
) -> Outcome<Vec<eggs_client::Snapshot>> {
    let on_path = |error| failure(path, error);
    let mut missing: BTreeSet<InodeId> = snapshots.iter().map(|snapshot| snapshot.directory).collect();
    // The directories above may have been deleted, too. They were there at the instant of the snapshot. All snapshots together have at
    // most `PINS_MAX` instants.
    let instants: BTreeSet<Time> =
        snapshots.iter().map(|snapshot| snapshot.instant).chain([Time::ZERO]).collect();
    let mut looked_at = BTreeSet::new();
    for at in instants {
        if missing.is_empty() {
            break;
        }
        let mut deaths = match client.list_deaths(path.as_bytes(), at).await {
            // There was no such directory then.
            Err(error) if error.refusal().is_some() => continue,
            deaths => deaths.map_err(on_path)?,
        };
        if !looked_at.insert(deaths.directory()) {
            continue;
        }
        while !missing.is_empty()
            && let Some(death) = deaths.next().await.map_err(on_path)?
        {
            if death.owned {
                missing.remove(&death.target);
            }
        }
    }
    snapshots.retain(|snapshot| !missing.contains(&snapshot.directory));
    Ok(snapshots)
}

impl SnapshotCreate {
    async fn run(self, context: &Context, client: &Client) -> Outcome {
        // With --at it is the directory that was there then, which may have been deleted since.
        let view = client.at(self.at.time(client, std::slice::from_ref(&self.path)).await?);
        let directory =
            view.directory(self.path.as_bytes()).await.map_err(|error| failure(&self.path, error))?;
        if !view.time().is_unset() {
            // No snapshot brings back what was purged. The first page is refused if the directory lacks names. Single names cannot lack
            // their versions, since the collector takes nothing that died as recently as the oldest instant of a new snapshot.
            // Directories below are not checked: there may be millions, and a snapshot is made at once. Commands that read them at this
            // instant say which ones are not whole.
            let options = ListOptions { page: 1, ..ListOptions::default() };
            directory.list(options).next_page().await.map_err(|error| failure(&self.path, error))?;
        }
        let instant = match view.time() {
            // The answer of a shard has just brought the cluster's time up to date, so all earlier changes are in it.
            Time::ZERO => client.now(),
            at => at,
        };
        let new = eggs_client::Snapshot {
            name: self.name,
            directory: directory.inode(),
            instant,
            until: self.lasts.map(|lasts| client.now().saturating_add(lasts)),
            made_by: match client.login() {
                Some(login) => login.name.clone(),
                None => format!("uid {}", rustix::process::geteuid().as_raw()),
            },
            path: escape(self.path.as_bytes()),
        };
        let made = client.create_snapshot(new).await.map_err(|error| failure(&self.path, error))?;
        if Typed::parse(&made.name).is_ok() {
            warn(&moment::is_a_time(&made.name));
        }
        let mut out = context.out();
        match self.json.json {
            true => out.json(&JsonSnapshot::of(&made))?,
            false => out.line(format_args!(
                "{}: read it with --at {} or --at {}",
                escape(made.name.as_bytes()),
                quoted(Moment::of_snapshot(&made.name)),
                times::rfc3339(made.instant)
            ))?,
        }
        out.finish()
    }
}

impl SnapshotList {
    async fn run(&self, context: &Context, client: &Client) -> Outcome {
        let mut snapshots = match &self.path {
            Some(path) => Found::by(client, path, None).await?.snapshots,
            None => client.snapshots().await.map_err(|error| failure("", error))?,
        };
        let mut places = Places::new(client);
        // Snapshots that policies make have no path, since the janitor knows only the inode.
        for snapshot in snapshots.iter_mut().filter(|snapshot| snapshot.path.is_empty()) {
            let path = places.directory(snapshot.directory).await.map_err(|error| failure("", error))?;
            snapshot.path = escape(&path);
        }
        snapshots.sort_by(|a, b| (&a.path, a.instant).cmp(&(&b.path, b.instant)));
        let mut out = context.out();
        if self.json.json {
            out.json(&snapshots.iter().map(JsonSnapshot::of).collect::<Vec<_>>())?;
        } else if snapshots.is_empty() {
            out.line("no snapshots")?;
        } else {
            let (zone, mut table) =
                (TimeZone::system(), table(&["NAME", "TIME", "UNTIL", "BY", "PATH"], &[]));
            for snapshot in &snapshots {
                table.add_row([
                    escape(snapshot.name.as_bytes()),
                    times::rfc3339(snapshot.instant),
                    snapshot.until.map_or_else(|| "-".to_owned(), |until| times::local(until, &zone)),
                    escape(snapshot.made_by.as_bytes()),
                    snapshot.path.clone(),
                ]);
            }
            out.line(table_text(&table))?;
        }
        out.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_snapshot_can_be_printed() {
        let until = times::now().saturating_add(lifetime("100y").unwrap());
        assert!(times::rfc3339(until).starts_with("21"));
        assert!(lifetime("300y").unwrap_err().contains("at most 100 years"));
    }

    #[test]
    fn directories_can_be_typed_as_they_are_printed() {
        let inode = InodeId(0x1ee0_0000_0000_0002);
        for typed in [format!("inode {inode}"), format!("{inode}")] {
            assert_eq!(Place::typed(OsStr::new(&typed)), Ok(Place::Inode(Some(inode))), "{typed}");
        }
        assert_eq!(Place::typed(OsStr::new("inode")), Ok(Place::Inode(None)));
        assert_eq!(Place::typed(OsStr::new("/inode")), ClusterPath::parse(b"/inode").map(Place::Path));
        for wrong in ["", "12", "data", "inode x", "0x"] {
            assert!(Place::typed(OsStr::new(wrong)).is_err(), "{wrong}");
        }
    }

    fn snapshot(name: &str, directory: u64, path: &str) -> eggs_client::Snapshot {
        eggs_client::Snapshot {
            name: name.to_owned(),
            directory: InodeId(directory),
            path: path.to_owned(),
            ..eggs_client::Snapshot::default()
        }
    }

    #[test]
    fn snapshots_of_directories_that_are_gone_are_found_by_their_path() {
        let all = vec![
            snapshot("old", 7, "/d"),
            snapshot("other", 8, "/e"),
            snapshot("moved", 9, "/f"),
            snapshot("new", 9, "/d"),
            snapshot("daily", 10, ""),
        ];
        let names = |directory: Option<u64>| -> Vec<String> {
            let (found, others) = by_path(all.clone(), directory.map(InodeId), "/d");
            assert_eq!(found.len() + others.len(), all.len());
            found.into_iter().map(|snapshot| snapshot.name).collect()
        };
        assert_eq!(names(None), ["old", "new"]);
        assert_eq!(names(Some(9)), ["old", "moved", "new"]);
    }

    /// `snapshot ls` prints the same path for both.
    #[test]
    fn of_several_directories_with_a_path_one_must_be_named() {
        let found = |directories: &[u64]| Found {
            there: Some(InodeId(8)),
            snapshots: directories.iter().map(|&directory| snapshot("before", directory, "/d")).collect(),
        };
        assert_eq!(found(&[8]).only_one("before"), Ok(InodeId(8)));
        let asked = found(&[7]).only_one("before").unwrap_err();
        assert!(
            asked.contains(&InodeId(7).to_string()),
            "typed twice, it removes no other directory's: {asked}"
        );
        assert!(found(&[]).only_one("before").unwrap_err().contains("no snapshot before"));
        let asked = found(&[7, 8]).only_one("before").unwrap_err();
        let there = format!("{} (there now, ", InodeId(8));
        assert!(
            asked.contains(&there) && asked.contains(&format!("{} (snapshot of ", InodeId(7))),
            "{asked}"
        );
    }
}
