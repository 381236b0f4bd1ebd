//! `ls`: lists directories, with living or dead entries, now or in the past.
//!
//! They are printed page by page, so a directory of millions needs no memory here. Names come in the order of their
//! bytes, also those that begin with a dot.

mod deaths;

use clap::{ArgGroup, Args, ValueEnum};
use eggs_client::{Client, ClientError, Entry, ListOptions, Listing, Resolved, View, system_time};
use eggs_proto::{InodeId, Time};
use futures_util::StreamExt as _;
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::cli::{AtArg, HumanFlag, JsonFlag};
use crate::context::{Context, failure};
use crate::failure::{Failure, Operands, Outcome};
use crate::moment::Moment;
use crate::output::{JsonAttributes, JsonName, JsonPath, Out, device, json_time, known, permissions, size};
use crate::paths::ClusterPath;
use crate::{times, tree};
use eggs_trees::TreePath;
use eggs_trees::glob;

/// Symbolic links read at the same time for `-l`.
const LINKS_AT_ONCE: usize = 16;

/// List directories
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("past").args(["dead", "deleted"]).multiple(true))]
#[command(disable_help_flag = true, after_help = format!(
    "Times are {}.\n--dead prints what died: the name, and with -l when it died, when it was made, whether it was deleted \
     (`eggsctl undelete` brings it back) or not (it was moved away, or undeleted since), and the inode. The same name may have \
     died many times.",
    times::FORMS
))]
pub struct Ls {
    /// Print permissions, owner, size and modification time, too
    #[arg(short, long)]
    long: bool,
    /// List a directory itself instead of its contents
    #[arg(short, long, conflicts_with_all = ["recursive", "past"])]
    directory: bool,
    /// List directories in directories, too
    #[arg(short = 'R', long, conflicts_with = "past")]
    recursive: bool,
    /// No effect: names that begin with a dot are always listed
    #[arg(short, long, hide = true)]
    all: bool,
    /// List what was deleted, replaced or moved away, instead of what is there. PATH can also be a deleted name
    #[arg(long)]
    dead: bool,
    /// The same, but only what was deleted and can be undeleted; not what was moved away, or undeleted since
    #[arg(long)]
    deleted: bool,
    /// Only what died at this time or later
    #[arg(long = "since", value_name = "TIME", requires = "past", value_parser = Moment::parse)]
    typed_since: Option<Moment>,
    #[arg(skip)]
    since: Option<Time>,
    /// Only what died before this time
    #[arg(long = "until", value_name = "TIME", requires = "past", value_parser = Moment::parse)]
    typed_until: Option<Moment>,
    #[arg(skip)]
    until: Option<Time>,
    #[command(flatten)]
    at: AtArg,
    /// Sort by this; the whole directory is then held in memory
    #[arg(long, value_name = "ORDER", conflicts_with = "past")]
    sort: Option<Sort>,
    /// The largest first: --sort size
    #[arg(short = 'S', conflicts_with_all = ["sort", "past"])]
    by_size: bool,
    /// The last modified first: --sort time
    #[arg(short = 't', conflicts_with_all = ["sort", "past", "by_size"])]
    by_time: bool,
    /// In the opposite order
    #[arg(short, long, conflicts_with = "past")]
    reverse: bool,
    #[command(flatten)]
    human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// Directories and files; `*`, `?` and `[a-z]` match names
    #[arg(value_name = "PATH", default_value = "/", value_parser = crate::paths::parser())]
    paths: Vec<ClusterPath>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Sort {
    Name,
    /// The largest first
    Size,
    /// The last modified first
    Time,
}

/// One line of output.
#[derive(Debug)]
struct Row {
    path: TreePath,
    name: Vec<u8>,
    entry: Entry,
    link: Option<Vec<u8>>,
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
}

/// The target of a symbolic link.
#[derive(Debug, Serialize)]
pub struct JsonLink {
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_hex: Option<String>,
}

impl JsonLink {
    pub fn of(target: &[u8]) -> JsonLink {
        let JsonName { name, name_hex } = JsonName::of(target);
        JsonLink { target: name, target_hex: name_hex }
    }
}

impl Ls {
    pub async fn run(mut self, context: &Context) -> Outcome {
        self.dead |= self.deleted;
        let view = self.at.view(context, &self.paths).await?;
        for (typed, limit) in [(&self.typed_since, &mut self.since), (&self.typed_until, &mut self.until)] {
            if let Some(typed) = typed {
                *limit = Some(typed.limit(view.client(), &self.paths).await?);
            }
        }
        let (out, zone, command) = (context.out(), TimeZone::system(), context.command);
        let mut printer = Printer { out, ls: &self, zone, lines: 0, command };
        let mut operands = Operands::new(context.command);
        let paths = match self.dead {
            true => glob::expand_dead(&view, &self.paths).await?,
            false => glob::expand(&view, &self.paths).await?,
        };
        let titled = self.recursive || paths.len() > 1;
        for path in &paths {
            let listed = self.operand(&view, path, titled, &mut printer).await;
            printer.out.flush()?;
            operands.note(listed)?;
        }
        if self.json.json {
            printer.out.json_end()?;
        }
        printer.out.finish()?;
        operands.finish()
    }

    async fn operand(
        &self,
        view: &View,
        path: &ClusterPath,
        titled: bool,
        printer: &mut Printer<'_>,
    ) -> Outcome {
        let found = view.lookup(path.as_bytes()).await;
        let is_gone = found.as_ref().is_err_and(ClientError::is_not_found);
        if self.dead && is_gone && self.deaths(view, path, printer).await? {
            return Ok(());
        }
        let found = found.map_err(|error| failure(path, error))?;
        let inode = self.behind_link(view, path, &found).await;
        if self.dead && !inode.is_directory() {
            return self.deaths(view, path, printer).await.map(drop);
        }
        if self.directory || !inode.is_directory() {
            if path.means_directory() && !inode.is_directory() {
                return Err(Failure::refused(path, "not a directory"));
            }
            let row = row_of(path, found);
            return printer.page(view.client(), vec![row]).await;
        }
        let (mut waiting, mut outcome) = (vec![(TreePath::from(path), inode)], Ok(()));
        while let Some((path, inode)) = waiting.pop() {
            if titled {
                printer.title(&path)?;
            }
            let mut directories = Vec::new();
            let mut listing = view.list_inode(inode, self.options());
            match self.pages(view.client(), &path, &mut listing, printer, &mut directories).await {
                // The other directories can be listed all the same.
                Err(failure) if self.recursive && !failure.is_final() => {
                    printer.out.flush()?;
                    failure.print(printer.command);
                    outcome = Err(Failure::Reported);
                }
                listed => listed?,
            }
            if self.recursive {
                waiting.extend(directories.into_iter().rev());
            }
        }
        outcome
    }

    /// The directory behind a link. Like `ls`, this follows a link that was typed with a `/` at its end, or if no
    /// option asks about the link itself.
    async fn behind_link(&self, view: &View, path: &ClusterPath, found: &Resolved) -> InodeId {
        let follow = path.means_directory() || !(self.long || self.directory || self.json.json);
        if !found.inode.is_symlink() || !follow {
            return found.inode;
        }
        view.directory(path.as_bytes()).await.map_or(found.inode, |directory| directory.inode())
    }

    async fn pages(
        &self,
        client: &Client,
        path: &TreePath,
        listing: &mut Listing,
        printer: &mut Printer<'_>,
        directories: &mut Vec<(TreePath, InodeId)>,
    ) -> Outcome {
        let (mut all, mut outcome) = (Vec::new(), Ok(()));
        loop {
            let page = listing.next_page().await.map_err(|error| failure(path, error));
            let entries = match page {
                Ok(Some(entries)) => entries,
                Ok(None) => break,
                // Some names have lost their versions of then. The others are printed before that is said.
                Err(failure) if tree::is_over(listing, &failure) => {
                    outcome = Err(failure);
                    break;
                }
                Err(failure) => return Err(failure),
            };
            let mut rows: Vec<Row> = entries
                .into_iter()
                .filter(|entry| entry.owned || !self.deleted)
                .map(|entry| Row {
                    path: path.join(&entry.name),
                    name: entry.name.to_vec(),
                    entry,
                    link: None,
                })
                .collect();
            if self.recursive {
                let below = rows.iter().filter(|row| row.entry.target.is_directory());
                directories.extend(below.map(|row| (row.path.clone(), row.entry.target)));
            }
            if self.order().is_some() {
                all.append(&mut rows);
            } else {
                printer.page(client, rows).await?;
            }
        }
        let Some(order) = self.order() else { return outcome };
        let found = |row: &Row| {
            row.entry.metadata.as_ref().map_or((0, None), |found| (found.size, system_time(found.mtime)))
        };
        match order {
            Sort::Name => {}
            Sort::Size => all.sort_by_key(|row| std::cmp::Reverse(found(row).0)),
            Sort::Time => all.sort_by_key(|row| std::cmp::Reverse(found(row).1)),
        }
        if self.reverse {
            all.reverse();
        }
        printer.page(client, all).await?;
        outcome
    }

    /// The order, if it is not that in which entries come.
    fn order(&self) -> Option<Sort> {
        let typed = match (self.by_size, self.by_time) {
            (true, _) => Some(Sort::Size),
            (_, true) => Some(Sort::Time),
            _ => self.sort,
        };
        typed.or(self.reverse.then_some(Sort::Name))
    }

    fn options(&self) -> ListOptions {
        ListOptions {
            dead: self.dead,
            since: self.since.unwrap_or(Time::ZERO),
            until: self.until.unwrap_or(Time::ZERO),
            attributes: self.detailed() || matches!(self.order(), Some(Sort::Size | Sort::Time)),
            ..ListOptions::default()
        }
    }

    fn detailed(&self) -> bool {
        self.json.json || (self.long && !self.dead)
    }

    fn size(&self, bytes: u64) -> String {
        if self.human.human { size(bytes) } else { bytes.to_string() }
    }
}

/// The row of a path that is listed itself.
fn row_of(path: &ClusterPath, found: Resolved) -> Row {
    let entry = Entry {
        name: path.name().unwrap_or(b"/").to_vec().into(),
        target: found.inode,
        created_at: found.created_at,
        died_at: None,
        owned: true,
        metadata: Some(found.metadata),
    };
    Row { path: path.into(), name: path.as_bytes().to_vec(), entry, link: None }
}

struct Printer<'a> {
    out: Out,
    ls: &'a Ls,
    zone: TimeZone,
    lines: u64,
    command: &'static str,
}

impl Printer<'_> {
    fn title(&mut self, path: &TreePath) -> Outcome {
        if self.ls.json.json {
            return Ok(());
        }
        if self.lines > 0 {
            self.out.bytes(b"\n")?;
        }
        self.lines += 1;
        self.out.named_line("", &path.to_bytes(), None, b":")
    }

    async fn page(&mut self, client: &Client, mut rows: Vec<Row>) -> Outcome {
        if self.ls.detailed() {
            read_links(client, &mut rows).await?;
        }
        if self.ls.json.json {
            return rows.iter().try_for_each(|row| self.out.json_row(&json_row(row)));
        }
        let before = match (self.ls.long, self.ls.dead) {
            (false, _) => vec![String::new(); rows.len()],
            (true, false) => long_lines(&rows, &self.zone, |bytes| self.ls.size(bytes)),
            (true, true) => dead_lines(&rows),
        };
        for (row, before) in rows.iter().zip(before) {
            self.lines += 1;
            let after = match &row.link {
                Some(target) => [b" -> ", target.as_slice()].concat(),
                None => Vec::new(),
            };
            self.out.named_line(&before, &row.name, Some(row.entry.kind()), &after)?;
        }
        Ok(())
    }
}

async fn read_links(client: &Client, rows: &mut [Row]) -> Outcome {
    let links = rows.iter_mut().filter(|row| row.entry.target.is_symlink());
    let mut reads = futures_util::stream::iter(links)
        .map(|row| async move {
            match client.read_link_inode(row.entry.target).await {
                Ok(target) => row.link = Some(target.to_vec()),
                // It was removed since it was listed.
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(failure(&row.path, error)),
            }
            Ok(())
        })
        .buffer_unordered(LINKS_AT_ONCE);
    while let Some(read) = reads.next().await {
        read?;
    }
    Ok(())
}

/// The columns before the names, aligned within the page.
fn long_lines(rows: &[Row], zone: &TimeZone, size: impl Fn(u64) -> String) -> Vec<String> {
    let columns: Vec<[String; 5]> = rows
        .iter()
        .map(|row| {
            let inode = row.entry.target;
            match &row.entry.metadata {
                Some(found) => {
                    let unknown = || "?".to_owned();
                    let mtime = known(found, found.mtime).filter(|mtime| !mtime.is_unset());
                    [
                        permissions(inode, known(found, found.mode).unwrap_or(0)),
                        known(found, found.uid).map_or_else(unknown, |uid| uid.to_string()),
                        known(found, found.gid).map_or_else(unknown, |gid| gid.to_string()),
                        match device(found) {
                            Some([major, minor]) => format!("{major}, {minor}"),
                            None if inode.is_directory() => "-".to_owned(),
                            None => size(found.size),
                        },
                        // Former modification times of directories are unknown.
                        mtime.map_or_else(unknown, |mtime| times::local(mtime, zone)),
                    ]
                }
                None => [permissions(inode, 0), "?".into(), "?".into(), "?".into(), "?".into()],
            }
        })
        .collect();
    let width = |column: usize| columns.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let [uid, gid, bytes, time] = [width(1), width(2), width(3), width(4)];
    columns
        .iter()
        .map(|row| {
            format!("{} {:>uid$} {:>gid$} {:>bytes$} {:<time$} ", row[0], row[1], row[2], row[3], row[4])
        })
        .collect()
}

fn dead_lines(rows: &[Row]) -> Vec<String> {
    rows.iter()
        .map(|row| {
            let died = times::rfc3339(row.entry.died_at.unwrap_or(Time::ZERO));
            let created = times::rfc3339(row.entry.created_at);
            let fate = if row.entry.owned { "deleted" } else { "moved" };
            format!("{died} {created} {fate:<7} {} ", row.entry.target)
        })
        .collect()
}

fn json_row(row: &Row) -> JsonRow {
    let entry = &row.entry;
    JsonRow {
        name: JsonName::of(&entry.name),
        path: JsonPath::of(&row.path.to_bytes()),
        inode: entry.target.to_string(),
        kind: entry.target.type_name(),
        created_at_ns: entry.created_at.0,
        created_at: json_time(entry.created_at),
        attributes: entry.metadata.as_ref().map(JsonAttributes::of),
        link: row.link.as_deref().map(JsonLink::of),
        death: entry.died_at.map(|died_at| JsonDeath {
            died_at_ns: died_at.0,
            died_at: json_time(died_at),
            owned: entry.owned,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_client::Metadata;
    use eggs_proto::{Device, InodeType, ShardId, SpecialFile};

    fn row(name: &str, kind: InodeType, size: u64) -> Row {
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
        let entry = Entry {
            name: name.as_bytes().to_vec().into(),
            target: inode,
            created_at: Time(1_700_000_000_000_000_001),
            died_at: None,
            owned: true,
            metadata: Some(metadata),
        };
        let path = TreePath::from(&ClusterPath::parse(b"/d").unwrap()).join(name.as_bytes());
        Row { path, name: name.as_bytes().to_vec(), entry, link: None }
    }

    fn special(mut row: Row, special: SpecialFile) -> Row {
        let inode = row.entry.target.of_special_file(special);
        row.entry.target = inode;
        row.entry.metadata.iter_mut().for_each(|found| found.inode = inode);
        row
    }

    #[test]
    fn golden_long_listing() {
        let rows = [row("a", InodeType::Directory, 0), row("b", InodeType::File, 12345)];
        assert_eq!(
            long_lines(&rows, &TimeZone::UTC, |bytes| bytes.to_string()),
            ["drwxr-xr-x 0 1000     - 2023-11-14 22:13:20 ", "-rwxr-xr-x 0 1000 12345 2023-11-14 22:13:20 ",]
        );
        let null = special(row("null", InodeType::File, 0), SpecialFile::CharacterDevice);
        assert_eq!(
            long_lines(&[null], &TimeZone::UTC, |bytes| bytes.to_string()),
            ["crwxr-xr-x 0 1000 1, 3 2023-11-14 22:13:20 "]
        );
    }

    #[test]
    fn golden_dead_listing() {
        let mut dead = row("b", InodeType::File, 1);
        dead.entry.died_at = Some(Time(1_700_000_001_000_000_000));
        dead.entry.owned = false;
        assert_eq!(
            dead_lines(&[dead]),
            ["2023-11-14T22:13:21.000000000Z 2023-11-14T22:13:20.000000001Z moved   0x2020000000000003 "]
        );
    }

    #[test]
    fn golden_json_row() {
        let mut link = row("l", InodeType::Symlink, 4);
        link.link = Some(b"b\xff".to_vec());
        link.entry.died_at = Some(Time(7));
        assert_eq!(
            serde_json::to_string(&json_row(&link)).unwrap(),
            concat!(
                r#"{"name":"l","path":"/d/l","inode":"0x4020000000000003","type":"SYMLINK","#,
                r#""created_at_ns":1700000000000000001,"created_at":"2023-11-14T22:13:20.000000001Z","#,
                r#""size":4,"mtime_ns":1700000000123456789,"mtime":"2023-11-14T22:13:20.123456789Z","#,
                r#""mode":"0755","uid":0,"gid":1000,"target":"b�","target_hex":"62ff","#,
                r#""died_at_ns":7,"died_at":"1970-01-01T00:00:00.000000007Z","owned":true}"#
            )
        );
        let file = serde_json::to_string(&json_row(&row("f", InodeType::File, 4))).unwrap();
        assert!(file.ends_with(r#""uid":0,"gid":1000,"crc":"0x00000abc"}"#), "{file}");
        let disk = special(row("disk", InodeType::File, 0), SpecialFile::BlockDevice);
        let disk = serde_json::to_string(&json_row(&disk)).unwrap();
        assert!(disk.contains(r#""type":"BLOCK_DEVICE""#) && disk.ends_with(r#""device":[1,3]}"#), "{disk}");
    }
}
