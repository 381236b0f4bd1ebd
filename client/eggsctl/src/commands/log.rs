//! `log`: the versions of a name.
//!
//! They are printed as they arrive, since a name may have had millions.

mod places;

use clap::Args;
use eggs_client::{Came, Client, ClientError, OtherName, Version, View, Went};
use eggs_proto::{InodeId, InodeType, Time};
use jiff::tz::TimeZone;
use serde::Serialize;

pub use self::places::Places;
use crate::cli::{AtArg, HumanFlag, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::output::{JsonPath, Out, json_crc, json_time, size};
use crate::paths::{ClusterPath, quoted};
use crate::times;
use eggs_trees::glob;

/// Print the versions of a name, newest first
///
/// Prints when each version appeared, its size, and how it appeared and ended. Every former version is followed by
/// the command that reads it or brings it back. `eggsctl cp --at TIME PATH PATH` makes an old version the newest.
///
/// If the directory of PATH was deleted since, --at finds it as it was at that time. All versions are printed, also later
/// ones.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Log {
    /// Print at most N versions
    #[arg(short = 'n', long = "number", value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    number: Option<u64>,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// A file, link or directory that exists or existed
    #[arg(value_name = "PATH", value_parser = crate::paths::parser())]
    path: ClusterPath,
}

/// A version with the paths that it came from and went to.
struct Row {
    version: Version,
    before: Before,
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
    command: Option<String>,
}

/// What is known of the name just before a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Before {
    /// Whether it was there, and what it led to.
    All,
    /// Nothing: the version before may have been removed for good.
    NotKept,
    /// Nothing: the cluster did not say.
    Unread,
}

#[derive(Debug, Serialize)]
struct JsonVersion {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// Unknown if the inode was purged.
    size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    crc: Option<String>,
    created_at_ns: u64,
    created_at: Option<String>,
    died_at_ns: u64,
    died_at: Option<String>,
    came: &'static str,
    from: Option<JsonPath>,
    went: Option<&'static str>,
    to: Option<JsonPath>,
    command: Option<String>,
}

impl Log {
    pub async fn run(self, context: &Context) -> Outcome {
        let view = self.at.view(context, std::slice::from_ref(&self.path)).await?;
        let paths = glob::expand(&view, std::slice::from_ref(&self.path)).await?;
        let (mut out, mut places) = (context.out(), Places::new(view.client()));
        let mut operands = Operands::new(context.command);
        for (index, path) in paths.iter().enumerate() {
            if paths.len() > 1 && !self.json.json {
                out.bytes(if index > 0 { b"\n" } else { b"" })?;
                out.named_line("", path.as_bytes(), None, b":")?;
            }
            if let Err(error) = self.versions(&view, path, &mut places, &mut out).await {
                out.flush()?;
                operands.note(Err(error))?;
            }
        }
        if self.json.json {
            out.json_end()?;
        }
        out.finish()?;
        operands.finish()
    }

    async fn versions(&self, view: &View, path: &ClusterPath, places: &mut Places, out: &mut Out) -> Outcome {
        let on_path = |error| failure(path, error);
        if path.is_root() {
            return Err(Failure::refused(path, "the root directory has no name, and so no versions"));
        }
        let mut versions = match view.versions(path.as_bytes()).await {
            Err(error) if error.is_not_found() && view.time().is_unset() => {
                let why =
                    "no such file or directory; if it was deleted, --at with a time before that finds it";
                return Err(Failure::refused(path.parent(), why));
            }
            versions => versions.map_err(on_path)?,
        };
        // Names in a directory that was deleted can be read, but not undeleted alone.
        let is_there = view.time().is_unset() || {
            let now = view.client().directory(path.parent().as_bytes()).await;
            now.is_ok_and(|now| now.inode() == versions.directory())
        };
        let (client, directory) = (view.client(), versions.directory());
        let (zone, mut printed, mut is_free) = (TimeZone::system(), 0, false);
        let mut next = versions.next().await.map_err(on_path)?;
        while self.number.is_none_or(|most| printed < most)
            && let Some(version) = next.take()
        {
            next = versions.next().await.map_err(on_path)?;
            let before = match next.is_none() && version.came == Came::Created {
                true => before(client, directory, path, version.created_at).await,
                false => Ok(Before::All),
            };
            let is_newest = printed == 0 && is_there;
            is_free |= is_newest && version.died_at.is_some();
            let [from, to] = other_names(&version);
            let row = Row {
                from: places.path(from).await.map_err(on_path)?,
                to: places.path(to).await.map_err(on_path)?,
                command: command(path, &version, is_free, is_newest),
                version,
                before: *before.as_ref().unwrap_or(&Before::Unread),
            };
            match self.json.json {
                true => out.json_row(&json(path, row))?,
                false => self.print(&row, &zone, out)?,
            }
            printed += 1;
            before?;
        }
        if printed > 0 {
            return Ok(());
        }
        check_kept(client, directory, path, Time::ZERO.next()).await.map_err(on_path)?;
        Err(Failure::refused(path, "no such file or directory, and there never was one"))
    }

    fn print(&self, row: &Row, zone: &TimeZone, out: &mut Out) -> Outcome {
        let size = match &row.version.metadata {
            Some(found) if found.is_directory() => "-".to_owned(),
            Some(found) if self.human.human => size(found.size),
            Some(found) => found.size.to_string(),
            None => "?".to_owned(),
        };
        let created_at = times::local(row.version.created_at, zone);
        out.line(format_args!("{created_at} {size:>12}  {}", words(row, zone)))?;
        row.command.as_ref().map_or(Ok(()), |command| out.line(format_args!("    {command}")))
    }
}

/// Refuses an instant of which something in the directory was removed for good, so that nobody knows whether the name was there.
async fn check_kept(
    client: &Client,
    directory: InodeId,
    path: &ClusterPath,
    at: Time,
) -> eggs_client::Result<()> {
    let directory = client.names_in(directory, path.parent().to_string())?;
    match directory.at(at).lookup(path.name().unwrap_or_default()).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// What is known of the name just before a version was created.
async fn before(
    client: &Client,
    directory: InodeId,
    path: &ClusterPath,
    created_at: Time,
) -> Outcome<Before> {
    let before = Time(created_at.0.saturating_sub(1).max(1));
    match check_kept(client, directory, path, before).await {
        Ok(()) => Ok(Before::All),
        Err(error) if error.is_not_kept() => Ok(Before::NotKept),
        Err(error) => Err(unread(path, error)),
    }
}

/// The failure to read what there was before the versions that were printed.
fn unread(path: &ClusterPath, error: ClientError) -> Failure {
    match failure(path, error) {
        Failure::Refused { subject, reason } => {
            Failure::refused(subject, format!("older versions could not be read: {reason}"))
        }
        other => other,
    }
}

/// The command that reads a former version or brings it back. `is_free`: nothing has the name now.
fn command(path: &ClusterPath, version: &Version, is_free: bool, is_newest: bool) -> Option<String> {
    let path = quoted(path.as_bytes());
    let at = times::rfc3339(version.last_there()?);
    Some(match version.target.kind() {
        // The contents of the directory were deleted before it. `undelete -r` finds out when that began.
        Some(InodeType::Directory) if is_newest && version.owned => format!("eggsctl undelete -r {path}"),
        Some(InodeType::File) if is_free && version.owned => format!("eggsctl undelete --at {at} {path}"),
        Some(InodeType::File) if version.target.is_file() => format!("eggsctl cat --at {at} {path}"),
        _ => format!("eggsctl ls -l --at {at} {path}"),
    })
}

/// Where it came from and went to.
fn other_names(version: &Version) -> [Option<&OtherName>; 2] {
    let from = match &version.came {
        Came::From(name) => Some(name),
        _ => None,
    };
    let to = match &version.went {
        Some(Went::To(name)) => Some(name),
        _ => None,
    };
    [from, to]
}

fn words(row: &Row, zone: &TimeZone) -> String {
    let path = |path: &Option<Vec<u8>>| crate::paths::escape(path.as_deref().unwrap_or_default());
    let came = match row.version.came {
        Came::Created => match row.before {
            Before::All => "created".to_owned(),
            Before::NotKept => "oldest version that is kept".to_owned(),
            Before::Unread => "oldest version that could be read".to_owned(),
        },
        Came::Replaced => "new version".to_owned(),
        Came::From(_) => format!("moved from {}", path(&row.from)),
        Came::Undeleted => "undeleted".to_owned(),
        _ => "came".to_owned(),
    };
    let Some(died_at) = row.version.died_at else { return came };
    let died_at = times::local(died_at, zone);
    match row.version.went {
        Some(Went::Replaced) => format!("{came}, replaced {died_at}"),
        Some(Went::To(_)) => format!("{came}, moved to {} {died_at}", path(&row.to)),
        Some(Went::Elsewhere) => format!("{came}, moved or undeleted elsewhere since {died_at}"),
        _ => format!("{came}, deleted {died_at}"),
    }
}

fn json(path: &ClusterPath, row: Row) -> JsonVersion {
    let version = row.version;
    let other = |path: Option<Vec<u8>>| path.map(|path| JsonPath::of(&path));
    JsonVersion {
        path: JsonPath::of(path.as_bytes()),
        inode: version.target.to_string(),
        kind: version.target.type_name(),
        size: version.metadata.as_ref().map(|found| found.size),
        crc: version.metadata.as_ref().and_then(|found| found.crc).map(json_crc),
        created_at_ns: version.created_at.0,
        created_at: json_time(version.created_at),
        died_at_ns: version.died_at.map_or(0, |died_at| died_at.0),
        died_at: version.died_at.and_then(json_time),
        came: match version.came {
            Came::Created if row.before == Before::All => "created",
            Came::Replaced => "replaced",
            Came::From(_) => "moved",
            Came::Undeleted => "undeleted",
            _ => "unknown",
        },
        from: other(row.from),
        went: version.went.map(|went| match went {
            Went::Deleted => "deleted",
            Went::Replaced => "replaced",
            Went::To(_) => "moved",
            _ => "elsewhere",
        }),
        to: other(row.to),
        command: row.command,
    }
}
