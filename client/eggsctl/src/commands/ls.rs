//! `ls`: lists the current or deleted entries of directories, now or at a past time.
//!
//! Entries are printed page by page, so a directory with millions of entries is not held in memory. Names are
//! sorted bytewise, and names that begin with a dot are included.

use bytes::Bytes;
use clap::{ArgGroup, Args, ValueEnum};
use eggs_client::Entry;
use eggs_proto::{InodeType, Time};
use eggs_trees::{ClusterPath, Event, ListedEntry, ListingOptions, Moment, Order, TreePath, glob, times};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::args::{AtArg, HumanFlag, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{
    JsonAttributes, JsonLink, JsonName, JsonPath, Out, by_login, device, json_time, known, permissions, size,
};
use crate::owners::{OwnerKind, OwnerNames};

/// List directories
///
/// On a terminal, names are printed in columns, and -l shows the names of owners. Other output has one entry on each
/// line, and numeric owners.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("past").args(["dead", "deleted"]).multiple(true))]
#[command(disable_help_flag = true, after_help = format!(
    "Times are {}.\n--dead -l prints when each name was removed, when it was created, and whether it was deleted (`eggsctl undelete` restores it) or moved (elsewhere, or undeleted since). On a terminal it shows a heading, local times, sizes and the login that removed it; other output shows exact times and the inode, and --json includes everything. One name may be listed many times.",
    times::FORMS
))]
pub struct LsArgs {
    /// Print permissions, owner, size and modification time, too
    #[arg(short, long)]
    long: bool,
    /// List a directory itself instead of its contents
    #[arg(short, long, conflicts_with_all = ["recursive", "past"])]
    directory: bool,
    /// List subdirectories recursively. With --dead or --deleted, this includes deleted directories
    #[arg(short = 'R', long)]
    recursive: bool,
    /// No effect: names that begin with a dot are always listed
    #[arg(short, long, short_alias = 'A', hide = true, overrides_with = "all")]
    all: bool,
    /// Print one name on each line, also on a terminal
    #[arg(short = '1')]
    one_column: bool,
    /// Like -l, but print the ids of owners, also on a terminal
    #[arg(short, long)]
    numeric_uid_gid: bool,
    /// Append / to directories and @ to symbolic links
    #[arg(short = 'F', long)]
    classify: bool,
    /// List entries that were deleted, replaced or moved away, instead of current entries. PATH can also be a
    /// deleted name
    #[arg(long)]
    dead: bool,
    /// Like --dead, but list only deleted entries that can be undeleted; not entries that were moved away or
    /// already undeleted
    #[arg(long)]
    deleted: bool,
    /// List only entries that were deleted or moved at this time or later
    #[arg(long, value_name = "TIME", requires = "past", value_parser = crate::moment::typed)]
    since: Option<Moment>,
    /// List only entries that were deleted or moved before this time
    #[arg(long, value_name = "TIME", requires = "past", value_parser = crate::moment::typed)]
    until: Option<Moment>,
    #[command(flatten)]
    at: AtArg,
    /// Sort in this order; the whole directory is then held in memory
    #[arg(long, value_name = "ORDER", conflicts_with = "past")]
    sort: Option<LsSortOrder>,
    /// Sort by size, largest first; same as --sort size
    #[arg(short = 'S', conflicts_with_all = ["sort", "past"])]
    by_size: bool,
    /// Sort by modification time, newest first; same as --sort time
    #[arg(short = 't', conflicts_with_all = ["sort", "past", "by_size"])]
    by_time: bool,
    /// Reverse the sort order
    #[arg(short, long, conflicts_with = "past")]
    reverse: bool,
    #[command(flatten)]
    human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// Directories and files; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::args::path())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LsSortOrder {
    Name,
    /// Largest first
    Size,
    /// Most recently modified first
    Time,
}

#[derive(Debug, Serialize)]
struct JsonRow {
    #[serde(flatten)]
    name: JsonName,
    #[serde(flatten)]
    path: JsonPath,
    inode: String,
    #[serde(rename = "type")]
    kind: &'static str,
    created_at_ns: u64,
    created_at: Option<String>,
    #[serde(flatten)]
    attributes: Option<JsonAttributes>,
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    link: Option<JsonLink>,
    #[serde(flatten)]
    death: Option<JsonDeath>,
}

#[derive(Debug, Serialize)]
struct JsonDeath {
    died_at_ns: u64,
    died_at: Option<String>,
    owned: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended_by: Option<String>,
}

impl LsArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let view = self.at.view(context, &self.paths).await?;
        let mut died = [None, None];
        for (typed, limit) in [&self.since, &self.until].into_iter().zip(&mut died) {
            if let Some(typed) = typed {
                *limit = Some(typed.limit(view.client(), &self.paths).await?);
            }
        }
        let dead = self.dead || self.deleted;
        let json = self.json.json;
        let paths = if dead {
            glob::expand_dead(&view, &self.paths).await?
        } else {
            glob::expand(&view, &self.paths).await?
        };
        let is_long = self.long || self.numeric_uid_gid;
        let is_terminal = context.out.is_terminal();
        let form = match (json, is_long, dead) {
            (true, ..) => ListingFormat::Json,
            (_, false, _) if is_terminal && !self.one_column => ListingFormat::Columns,
            (_, false, _) => ListingFormat::Names,
            (_, true, false) => ListingFormat::Long,
            (_, true, true) if is_terminal => ListingFormat::DeadHumanReadable,
            (_, true, true) => ListingFormat::Dead,
        };
        let options = ListingOptions::new()
            .itself(self.directory)
            // Like `ls`, this follows a link unless an option asks about the link itself.
            .follow_link(!(is_long || self.directory || json))
            .recursive(self.recursive)
            .details(!matches!(form, ListingFormat::Names | ListingFormat::Columns | ListingFormat::Dead))
            .dead(dead)
            .only_deleted(self.deleted)
            .died_since(died[0])
            .died_before(died[1])
            .order(self.order())
            .reverse(self.reverse);
        let titled = !json && (self.recursive || paths.len() > 1);
        // Most directories have no deleted entries, so their titles would hide the others.
        let skips_empty = dead && self.recursive;
        let mut title = None;
        let mut lines = Lines {
            form,
            human: self.human.human,
            zone: TimeZone::system(),
            owners: (is_terminal && !self.numeric_uid_gid).then(OwnerNames::default),
            classify: self.classify,
            is_first: true,
            has_heading: false,
        };
        let trees = context.printing(view.client(), move |out, event| match event {
            Event::Listing(path) if titled && skips_empty => {
                title = Some(path.clone());
                Ok(())
            }
            Event::Listing(path) if titled => lines.title(out, path),
            Event::Listed(page) => {
                title.take().map_or(Ok(()), |path| lines.title(out, &path))?;
                lines.page(out, page)
            }
            _ => Ok(()),
        });
        for path in &paths {
            context.out.summary(trees.list(&view, path, &options).await)?;
        }
        if json { context.out.json_end() } else { Ok(()) }
    }

    fn order(&self) -> Order {
        match (self.sort, self.by_size, self.by_time) {
            (Some(LsSortOrder::Size), ..) | (_, true, _) => Order::LargestFirst,
            (Some(LsSortOrder::Time), ..) | (.., true) => Order::LastModifiedFirst,
            _ => Order::Name,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ListingFormat {
    Names,
    Columns,
    Long,
    /// Deleted entries with exact times and the inode, without a heading. Scripts parse this format.
    Dead,
    DeadHumanReadable,
    Json,
}

struct Lines {
    form: ListingFormat,
    human: bool,
    zone: TimeZone,
    /// `None` prints owners as ids.
    owners: Option<OwnerNames>,
    classify: bool,
    is_first: bool,
    has_heading: bool,
}

impl Lines {
    fn title(&mut self, out: &Out, path: &TreePath) -> Outcome {
        self.has_heading = false;
        let gap = if std::mem::take(&mut self.is_first) { "" } else { "\n" };
        out.named_line(gap, &path.to_bytes(), None, b":")
    }

    fn page(&mut self, out: &Out, page: &[ListedEntry]) -> Outcome {
        let entries = page.iter().map(|row| &row.entry);
        let before = match self.form {
            ListingFormat::Json => {
                return page.iter().try_for_each(|row| {
                    let mut json = json_row(&row.path, &row.entry, row.link.as_deref());
                    json.death.iter_mut().for_each(|death| death.ended_by.clone_from(&row.ended_by));
                    out.json_row(&json)
                });
            }
            ListingFormat::Columns => {
                self.is_first = false;
                let names: Vec<_> = page.iter().map(shown_name).collect();
                let kinds = entries.map(Entry::kind);
                return out
                    .columns(names.iter().zip(kinds).map(|(name, kind)| (&name[..], kind, self.mark(kind))));
            }
            ListingFormat::Names => vec![String::new(); page.len()],
            ListingFormat::Long => {
                let size = if self.human { size } else { |bytes: u64| bytes.to_string() };
                long_lines(entries, &self.zone, size, self.owners.as_mut())
            }
            ListingFormat::Dead => entries.map(dead_line).collect(),
            ListingFormat::DeadHumanReadable => {
                if !std::mem::replace(&mut self.has_heading, true) {
                    out.line(DEAD_HEADING)?;
                }
                entries.map(|entry| dead_line_human_readable(entry, &self.zone)).collect()
            }
        };
        self.is_first = false;
        for (row, before) in page.iter().zip(before) {
            let after = row.link.as_deref().map(|target| [b" -> ", target].concat());
            let mut after = after.unwrap_or_else(|| self.mark(row.entry.kind()).into());
            if self.form == ListingFormat::DeadHumanReadable && row.ended_by.is_some() {
                after.extend(format!("  ({})", by_login(row.ended_by.as_deref()).trim_start()).bytes());
            }
            out.named_line(&before, &shown_name(row), Some(row.entry.kind()), &after)?;
        }
        Ok(())
    }

    /// Returns the character that -F appends to a name.
    fn mark(&self, kind: InodeType) -> &'static str {
        match kind {
            InodeType::Directory if self.classify => "/",
            InodeType::Symlink if self.classify => "@",
            _ => "",
        }
    }
}

/// Returns an operand's whole path, and the name of any other entry.
fn shown_name(row: &ListedEntry) -> Bytes {
    if row.is_itself { row.path.to_bytes().into() } else { row.entry.name.clone() }
}

/// Formats the columns that precede each name in a long listing, aligned within the page.
fn long_lines<'a>(
    entries: impl IntoIterator<Item = &'a Entry>,
    zone: &TimeZone,
    size: fn(u64) -> String,
    mut names: Option<&mut OwnerNames>,
) -> Vec<String> {
    let mut owner = |kind, id: u32| names.as_mut().map_or_else(|| id.to_string(), |names| names.of(kind, id));
    let unknown = || "?".to_owned();
    let row = |Entry { target, metadata, .. }: &Entry| {
        let settable = metadata.as_ref().and_then(|found| known(found, found));
        // Past modification times of directories are not recorded.
        let mtime = settable.map(|found| found.mtime).filter(|mtime| !mtime.is_unset());
        [
            permissions(*target, settable.map_or(0, |found| found.mode)),
            settable.map_or_else(unknown, |found| owner(OwnerKind::User, found.uid)),
            settable.map_or_else(unknown, |found| owner(OwnerKind::Group, found.gid)),
            metadata.as_ref().map_or_else(unknown, |found| match device(found) {
                Some([major, minor]) => format!("{major}, {minor}"),
                None if target.is_directory() => "-".to_owned(),
                None => size(found.size),
            }),
            mtime.map_or_else(unknown, |mtime| times::local(mtime, zone)),
        ]
    };
    let columns: Vec<[String; 5]> = entries.into_iter().map(row).collect();
    let width = |column: usize| columns.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [uid, gid, bytes, time] = [width(1), width(2), width(3), width(4)];
    columns
        .iter()
        .map(|row| {
            format!("{} {:>uid$} {:>gid$} {:>bytes$} {:<time$} ", row[0], row[1], row[2], row[3], row[4])
        })
        .collect()
}

fn dead_line(entry: &Entry) -> String {
    let [died, created] = [entry.died_at.unwrap_or(Time::ZERO), entry.created_at].map(times::rfc3339);
    format!("{died} {created} {:<7} {} ", fate(entry), entry.target)
}

/// Heading of `ls --dead -l` on a terminal. The columns have fixed widths, so that all pages are aligned.
const DEAD_HEADING: &str = "REMOVED              CREATED              REASON         SIZE  NAME";

fn dead_line_human_readable(entry: &Entry, zone: &TimeZone) -> String {
    let [died, created] =
        [entry.died_at.unwrap_or(Time::ZERO), entry.created_at].map(|at| times::local(at, zone));
    let file = entry.metadata.as_ref().filter(|found| !found.is_directory());
    let size = file.map_or_else(|| "-".to_owned(), |file| size(file.size));
    format!("{died}  {created}  {:<7}  {size:>10}  ", fate(entry))
}

fn fate(entry: &Entry) -> &'static str {
    if entry.owned { "deleted" } else { "moved" }
}

fn json_row(path: &TreePath, entry: &Entry, link: Option<&[u8]>) -> JsonRow {
    JsonRow {
        name: JsonName::of(&entry.name),
        path: JsonPath::of(&path.to_bytes()),
        inode: entry.target.to_string(),
        kind: entry.target.type_name(),
        created_at_ns: entry.created_at.0,
        created_at: json_time(entry.created_at),
        attributes: entry.metadata.as_ref().map(JsonAttributes::of),
        link: link.map(JsonLink::of),
        death: entry.died_at.map(|died_at| JsonDeath {
            died_at_ns: died_at.0,
            died_at: json_time(died_at),
            owned: entry.owned,
            ended_by: None,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_client::Metadata;
    use eggs_proto::{Device, InodeId, ShardId, SpecialFile};

    fn row(name: &str, kind: InodeType, size: u64) -> Entry {
        let inode = InodeId::new(kind, ShardId(1), 3);
        let metadata = Metadata {
            inode,
            kind,
            size,
            created_at: Time(5),
            mtime: Time(1_700_000_000_123_456_789),
            atime: Time(5),
            changed_at: Time(5),
            born_at: Time::ZERO,
            identity: inode.0,
            mode: 0o755,
            uid: 0,
            gid: 1000,
            crc: (kind == InodeType::File).then_some(0xabc),
            parent: None,
            xattrs: Vec::new(),
            policies: None,
            device: Device(0x0103),
            is_later: false,
        };
        Entry {
            name: name.as_bytes().to_vec().into(),
            target: inode,
            created_at: Time(1_700_000_000_000_000_001),
            died_at: None,
            owned: true,
            metadata: Some(metadata),
        }
    }

    fn special(mut entry: Entry, special: SpecialFile) -> Entry {
        let inode = entry.target.of_special_file(special);
        entry.target = inode;
        entry.metadata.iter_mut().for_each(|found| found.inode = inode);
        entry
    }

    fn json(entry: &Entry, link: Option<&[u8]>) -> String {
        let path = TreePath::from(&ClusterPath::parse(b"/d").unwrap()).join(&entry.name);
        serde_json::to_string(&json_row(&path, entry, link)).unwrap()
    }

    #[test]
    fn golden_long_listing() {
        let rows = [row("a", InodeType::Directory, 0), row("b", InodeType::File, 12345)];
        assert_eq!(
            long_lines(&rows, &TimeZone::UTC, |bytes| bytes.to_string(), None),
            ["drwxr-xr-x 0 1000     - 2023-11-14 22:13:20 ", "-rwxr-xr-x 0 1000 12345 2023-11-14 22:13:20 ",]
        );
        let null = special(row("null", InodeType::File, 0), SpecialFile::CharacterDevice);
        assert_eq!(
            long_lines(&[null], &TimeZone::UTC, |bytes| bytes.to_string(), None),
            ["crwxr-xr-x 0 1000 1, 3 2023-11-14 22:13:20 "]
        );
    }

    #[test]
    fn listing_of_deleted_entries_has_stable_format() {
        let mut dead = row("b", InodeType::File, 1);
        dead.died_at = Some(Time(1_700_000_001_000_000_000));
        dead.owned = false;
        assert_eq!(
            dead_line(&dead),
            "2023-11-14T22:13:21.000000000Z 2023-11-14T22:13:20.000000001Z moved   0x2020000000000003 "
        );
    }

    #[test]
    fn listing_of_deleted_entries_on_a_terminal_has_stable_format() {
        let lines =
            [row("f", InodeType::File, 3 << 29), row("d", InodeType::Directory, 0)].map(|mut dead| {
                dead.died_at = Some(Time(1_700_000_001_000_000_000));
                dead_line_human_readable(&dead, &TimeZone::UTC) + &dead.name_lossy()
            });
        assert_eq!(
            [DEAD_HEADING, &lines[0], &lines[1]],
            [
                "REMOVED              CREATED              REASON         SIZE  NAME",
                "2023-11-14 22:13:21  2023-11-14 22:13:20  deleted     1.5 GiB  f",
                "2023-11-14 22:13:21  2023-11-14 22:13:20  deleted           -  d",
            ]
        );
    }

    #[test]
    fn golden_json_row() {
        let mut link = row("l", InodeType::Symlink, 4);
        link.died_at = Some(Time(7));
        assert_eq!(
            json(&link, Some(b"b\xff")),
            concat!(
                r#"{"name":"l","path":"/d/l","inode":"0x4020000000000003","type":"SYMLINK","#,
                r#""created_at_ns":1700000000000000001,"created_at":"2023-11-14T22:13:20.000000001Z","#,
                r#""size":4,"mtime_ns":1700000000123456789,"mtime":"2023-11-14T22:13:20.123456789Z","#,
                r#""mode":"0755","uid":0,"gid":1000,"target":"b�","target_hex":"62ff","#,
                r#""died_at_ns":7,"died_at":"1970-01-01T00:00:00.000000007Z","owned":true}"#
            )
        );
        let file = json(&row("f", InodeType::File, 4), None);
        assert!(file.ends_with(r#""uid":0,"gid":1000,"crc":"0x00000abc"}"#), "{file}");
        let disk = special(row("disk", InodeType::File, 0), SpecialFile::BlockDevice);
        let disk = json(&disk, None);
        assert!(disk.contains(r#""type":"BLOCK_DEVICE""#) && disk.ends_with(r#""device":[1,3]}"#), "{disk}");
    }
}
