//! `log`: prints the version history of a name.

use clap::Args;
use eggs_client::{Came, OtherName, Version, Went};
use eggs_proto::{InodeType, Time};
use eggs_trees::path::{escape, quoted};
use eggs_trees::{About, ClusterPath, DirectoryPaths, Earlier, ObjectVersion, Revision, Trees, glob, times};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::args::{AtArg, HumanFlag, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::object_versions::JsonObjectVersion;
use crate::output::{JsonPath, Out, by_login, json_crc, json_time, size};

/// Print the versions of a name, newest first
///
/// Prints when each version appeared, its size, how it appeared and ended, and in a closed cluster who ended
/// it. Every former version is followed by the command that reads or restores it.
/// `eggsctl cp --at TIME PATH PATH` makes an old version the newest. Under the policy `versioning`, it also
/// prints the S3 version ids and object locks.
///
/// If the directory of PATH has been deleted, --at finds it as it was at that time. All versions are printed,
/// including versions after that time.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct LogArgs {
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
    #[arg(value_name = "PATH", value_parser = crate::args::path())]
    path: ClusterPath,
}

/// A version to print, with the paths that it was moved from and to.
struct VersionRow {
    version: Version,
    earlier: Earlier,
    object: ObjectVersion,
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
    command: Option<String>,
}

#[derive(Debug, Serialize)]
struct JsonVersion {
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    /// Size of the version, or `None` if the inode was purged.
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
    /// The login that deleted, replaced or moved this version.
    #[serde(skip_serializing_if = "Option::is_none")]
    ended_by: Option<String>,
    to: Option<JsonPath>,
    command: Option<String>,
    #[serde(flatten)]
    object: JsonObjectVersion,
}

impl LogArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, std::slice::from_ref(&self.path)).await?;
        let paths = glob::expand(&view, std::slice::from_ref(&self.path)).await?;
        let out = &context.out;
        let trees = context.trees().await?;
        let mut places = DirectoryPaths::new(view.client());
        for (index, path) in paths.iter().enumerate() {
            if paths.len() > 1 && !self.json.json {
                out.named_line(if index > 0 { "\n" } else { "" }, path.as_bytes(), None, b":")?;
            }
            out.note(self.versions(&trees, view.time(), path, &mut places, out).await)?;
        }
        if self.json.json {
            out.json_end()?;
        }
        Ok(())
    }

    async fn versions(
        &self,
        trees: &Trees,
        at: Time,
        path: &ClusterPath,
        places: &mut DirectoryPaths,
        out: &Out,
    ) -> Outcome {
        let mut history = trees.history(path, at).await?;
        let zone = TimeZone::system();
        let mut replaced_at = None;
        for _ in 0..self.number.unwrap_or(u64::MAX) {
            let Some(Revision { version, earlier, can_undelete, object, .. }) = history.next().await? else {
                break;
            };
            let [from, to] = other_names(&version);
            let mut row = VersionRow {
                from: places.path(from).await.about(path)?,
                to: places.path(to).await.about(path)?,
                command: command(path, &version, can_undelete),
                version,
                earlier: earlier.clone(),
                object,
            };
            if matches!(row.version.went, Some(Went::Replaced)) {
                replaced_at = replaced_at.or(row.version.last_there());
            }
            if self.json.json {
                out.json_row(&json(path, row))?;
            } else {
                row.version.created_at = trees.client().date_of(row.version.created_at);
                row.version.died_at = row.version.died_at.map(|at| trees.client().date_of(at));
                self.print(&row, &zone, out)?;
            }
            if let Earlier::Unread(error) = earlier {
                return Err(error.into());
            }
        }
        if let Some(at) = replaced_at.filter(|_| out.is_terminal() && !self.json.json) {
            let at = times::rfc3339(at);
            let path = quoted(path.as_bytes());
            out.sentence(format_args!(
                "To go back to the last replaced version: `eggsctl cp --at {at} {path} {path}`"
            ))?;
        }
        Ok(())
    }

    fn print(&self, row: &VersionRow, zone: &TimeZone, out: &Out) -> Outcome {
        let size = match &row.version.metadata {
            Some(found) if found.is_directory() => "-".to_owned(),
            Some(found) if self.human.human || out.is_terminal() => size(found.size),
            Some(found) => found.size.to_string(),
            None => "?".to_owned(),
        };
        let created_at = times::local(row.version.created_at, zone);
        let current = if out.is_terminal() && row.version.died_at.is_none() { " (current)" } else { "" };
        let start = format!("{created_at} {size:>12}  ");
        let object = object_words(&row.object, zone);
        out.prose(start.len(), format_args!("{start}{}{object}{current}", words(row, zone)))?;
        row.command.as_ref().map_or(Ok(()), |command| out.line(format_args!("    {command}")))
    }
}

/// Returns the command that reads or restores a former version.
fn command(path: &ClusterPath, version: &Version, can_undelete: bool) -> Option<String> {
    let path = quoted(path.as_bytes());
    let at = times::rfc3339(version.last_there()?);
    Some(match version.target.kind() {
        // The directory's contents were deleted before the directory itself. No `--at` is given, because
        // `undelete -r` determines when the deletion began.
        Some(InodeType::Directory) if can_undelete => format!("eggsctl undelete -r {path}"),
        Some(InodeType::File) if can_undelete => format!("eggsctl undelete --at {at} {path}"),
        Some(InodeType::File) if version.target.is_file() => format!("eggsctl cat --at {at} {path}"),
        _ => format!("eggsctl ls -l --at {at} {path}"),
    })
}

/// Returns the names that `version` was moved from and moved to, if any.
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

fn words(row: &VersionRow, zone: &TimeZone) -> String {
    let path = |path: &Option<Vec<u8>>| escape(path.as_deref().unwrap_or_default());
    let came = match row.version.came {
        Came::Created => match row.earlier {
            Earlier::Known => "created".to_owned(),
            Earlier::NotKept => "oldest version that is kept".to_owned(),
            Earlier::Unread(_) => "oldest version that could be read".to_owned(),
        },
        Came::Replaced => "new version".to_owned(),
        Came::From(_) => format!("moved from {}", path(&row.from)),
        Came::Undeleted => "undeleted".to_owned(),
        _ => "appeared".to_owned(),
    };
    let Some(died_at) = row.version.died_at else { return came };
    let died_at = times::local(died_at, zone) + &by_login(row.version.ended_by.as_deref());
    match row.version.went {
        Some(Went::Replaced) => format!("{came}, replaced {died_at}"),
        Some(Went::To(_)) => format!("{came}, moved to {} {died_at}", path(&row.to)),
        Some(Went::Elsewhere) => format!("{came}, moved or undeleted elsewhere since {died_at}"),
        _ => format!("{came}, deleted {died_at}"),
    }
}

fn object_words(object: &ObjectVersion, zone: &TimeZone) -> String {
    let id = object.id.as_ref().map(|id| format!("; version {id}"));
    let lock = object.locked_until.map(|until| format!("; locked until {}", times::local(until, zone)));
    let hold = object.has_legal_hold.then(|| "; legal hold".to_owned());
    [id, lock, hold].into_iter().flatten().collect()
}

fn json(path: &ClusterPath, row: VersionRow) -> JsonVersion {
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
            Came::Created if matches!(row.earlier, Earlier::Known) => "created",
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
        ended_by: version.ended_by,
        to: other(row.to),
        command: row.command,
        object: JsonObjectVersion::of(&row.object),
    }
}
