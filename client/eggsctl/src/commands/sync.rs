//! `sync`: makes a directory match another directory by copying the differences.

mod follow;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use eggs_client::{Client, Login, View};
use eggs_cloud::{Address, Bucket};
use eggs_trees::{ClusterPath, Event, Location, SyncOptions, SyncPattern, Synced, glob, sizes, times};
use serde::Serialize;

use crate::args::{AtArg, JsonFlag};
use crate::context::CommandContext;
use crate::failure::{CommandFailure, Outcome};
use crate::in_mount::{InMount, as_name};
use crate::output::{Out, count, size};
use crate::{copies, progress};

/// Maximum time that the client of `--source-login` may take to notify its cluster that it has closed its
/// files.
const SOURCE_CLOSE_MAX: Duration = Duration::from_secs(5);

/// Maximum size of a file of patterns. A larger file was probably given by mistake.
const PATTERN_FILE_BYTES_MAX: u64 = 4 << 20;

/// Synchronize a directory with another one: copy what differs
///
/// `eggs:/path` is a path in the cluster; paths that begin with s3://, az:// or gs:// are in buckets, whose
/// credentials come from the environment; every other path is local. SRC or DST must be in the cluster. DST
/// and its parent directories are created if they do not exist. If DST ends with `/`, SRC is copied into it
/// under its own name. If a mount of the cluster leads from one of the two into the other, nothing is copied.
///
/// Files with the same size and modification time are not copied again. Within the cluster they must have the
/// same checksum, too. Their permissions, owners, ACLs, extended attributes and S3 headers and tags are set
/// if they differ. Extended attributes that only DST has are kept, unless SRC is DST's own history. Files
/// that are replaced or removed in the cluster can be restored.
///
/// A file in the cluster is also copied again if the cluster knows that it has lost data.
///
/// If a local DST ignores case or other differences between names, names that collide are reported and left
/// out, and the exit code is 1.
///
/// If the sync is interrupted, run the same command again: files of 64 MiB or more resume where they stopped.
///
/// With --source-login, SRC is in the cluster of that login, which is only read. With --follow, DST is kept
/// in sync with SRC in rounds: each round copies one instant, removes what SRC does not have, and ends with a
/// snapshot `follow-…` of DST that replaces the previous one. Following needs the role admin for DST. It
/// waits while SRC is unreachable, missing or without files.
#[derive(Debug, Args)]
pub struct SyncArgs {
    /// Remove what SRC does not have, after everything was copied. Nothing is removed if a part of SRC could
    /// not be read or copied, or if SRC is empty. Devices that only root can create do not count as failures.
    /// A rollback or a follower removes first if a quota does not allow both the old and the new files
    #[arg(long)]
    delete: bool,
    /// Compare the checksums of files of the same size, not their modification times. If DST is in the
    /// cluster, also read its files, and replace damaged files
    #[arg(short, long)]
    checksum: bool,
    /// Neither copy nor remove matching entries; can be repeated. A pattern with a `/` matches the path below
    /// SRC, and can begin with `./` or with SRC itself. Other patterns match names. A pattern that ends with a
    /// `/` matches directories. A pattern that matches nothing gets a warning
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<SyncPattern>,
    /// Exclude the patterns in this file, or in standard input for `-`; can be repeated. The file can be a
    /// .gitignore, or an exclusion file of rsync or restic
    #[arg(long, value_name = "FILE")]
    exclude_from: Vec<PathBuf>,
    /// Copy names that match, even if they are excluded; can be repeated. Excluded directories are not
    /// searched. To copy only these names, add --exclude '*' --include '*/'
    #[arg(long, value_name = "PATTERN")]
    include: Vec<SyncPattern>,
    /// Neither read nor change other file systems that are mounted below the local directory. The mountpoints
    /// of SRC are copied as empty directories, and --delete keeps what DST has below them
    #[arg(short = 'x', long)]
    one_file_system: bool,
    /// Change nothing: print what would be copied (+ new, ~ changed) and removed (-)
    #[arg(short = 'n', long, conflicts_with = "json")]
    dry_run: bool,
    /// Send at most this many bytes per second, as in 500K or 10M; at least 100K
    #[arg(long, value_name = "RATE", value_parser = rate)]
    bwlimit: Option<u64>,
    /// Read SRC from another cluster, with the login in this file. The role reader is enough
    #[arg(long, value_name = "FILE")]
    source_login: Option<PathBuf>,
    /// Keep DST, in this cluster, in sync with SRC until interrupted. Implies --delete. With --json, each
    /// round prints one line
    #[arg(long, requires = "source_login", conflicts_with_all = ["checksum", "exclude", "exclude_from", "include", "dry_run", "at"])]
    follow: bool,
    /// The interval at which --follow checks SRC for changes [default: 10s]
    #[arg(long, value_name = "TIME", requires = "follow", value_parser = times::typed_duration)]
    every: Option<Duration>,
    /// Start --follow without asking, even if DST has other files, was changed, or is a copy from another
    /// cluster
    #[arg(short, long, requires = "follow")]
    yes: bool,
    /// No effect: a sync is always recursive, preserves attributes, and shows its progress on a terminal
    #[arg(short = 'a', long = "archive", short_aliases = ['r', 'P', 'z'], aliases = ["recursive", "progress"], action = clap::ArgAction::Count, hide = true)]
    _implied: u8,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    cloud: eggs_cloud::Settings,
    #[command(flatten)]
    json: JsonFlag,
    /// Directory to copy. A path in the cluster can be a pattern with a single match
    #[arg(value_name = "SRC")]
    source: OsString,
    /// Directory to update so that it matches SRC
    #[arg(value_name = "DST")]
    destination: OsString,
}

fn rate(text: &str) -> Result<u64, String> {
    let rate = sizes::typed(text)?;
    if rate < SyncOptions::BYTES_PER_SECOND_MIN {
        Err("the rate must be at least 100K".to_owned())
    } else {
        Ok(rate)
    }
}

#[derive(Debug, Serialize)]
struct JsonSyncReport {
    copied_files: u64,
    copied_bytes: u64,
    same_files: u64,
    /// Number of files for which only permissions, owners or extended attributes were set.
    changed_attributes: u64,
    /// Number of removed entries. A whole directory counts as one.
    removed: u64,
}

impl JsonSyncReport {
    fn of(synced: &Synced) -> JsonSyncReport {
        let &Synced { copied, same_files, changed_attributes, removed, .. } = synced;
        JsonSyncReport {
            copied_files: copied.files,
            copied_bytes: copied.bytes,
            same_files,
            changed_attributes,
            removed,
        }
    }
}

impl SyncArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let [source, destination] = self.locations()?;
        let options = self.options()?;
        self.note_nesting(&context.out);
        let Some(file) = &self.source_login else {
            return self.once(context, context.client().await?, source, destination, options).await;
        };
        let usage = |what| {
            Err(CommandFailure::Usage(format!("{what} must be a path in a cluster, as in eggs:/path")))
        };
        let Location::Cluster(from) = &source else { return usage("with --source-login, SRC") };
        let login = Login::load(file)?;
        let addresses = login.addresses.clone();
        let timeout = context.global.timeout();
        let connection = Client::builder().login(login).renew_login_from(file).timeout(timeout);
        if self.follow {
            let Location::Cluster(to) = &destination else { return usage("with --follow, DST") };
            return self.follow(context, connection, from, to).await;
        }
        let reader = context.with_waiting_message(&addresses, timeout, connection.connect()).await?;
        let outcome = self.once(context, &reader, source, destination, options).await;
        let _ = tokio::time::timeout(SOURCE_CLOSE_MAX, reader.close()).await;
        outcome
    }

    /// Parses the operands. If neither is marked as a path in the cluster, a path in a mount is read as one.
    fn locations(&self) -> Outcome<[Location; 2]> {
        let locations = [Location::typed(&self.source)?, Location::typed(&self.destination)?];
        // A pattern can begin with a local operand, and would no longer protect its files from --delete.
        let has_protected = self.delete && !(self.exclude.is_empty() && self.exclude_from.is_empty());
        if has_protected || locations.iter().any(|location| matches!(location, Location::Cluster(_))) {
            return Ok(locations);
        }
        Ok(locations.map(|location| in_cluster(&location).map_or(location, Location::Cluster)))
    }

    /// Says where the copy goes if DST ends with a slash, because rsync and `aws s3 sync` read that differently.
    fn note_nesting(&self, out: &Out) {
        let destination = self.destination.to_string_lossy();
        let parent = destination.trim_end_matches('/');
        let source = self.source.to_string_lossy();
        let name = source.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let is_nested = parent != destination
            && !["", "eggs:"].contains(&parent)
            && !Address::is_meant(parent.as_bytes());
        if out.is_terminal() && is_nested && !["", ".", "..", "eggs:"].contains(&name) {
            out.remark(format_args!(
                "note: the copy is {parent}/{name}, because the destination ends with a slash; without that slash, it is {parent} itself"
            ));
        }
    }

    fn options(&self) -> Outcome<SyncOptions> {
        let mut options = SyncOptions::new()
            .delete(self.delete)
            .checksum(self.checksum)
            .one_file_system(self.one_file_system)
            .dry_run(self.dry_run)
            .bytes_per_second(self.bwlimit);
        // The files come first, so that their exceptions do not cancel --exclude.
        for file in &self.exclude_from {
            let contents = read_patterns(file).map_err(|error| CommandFailure::io(file.display(), &error))?;
            options = options.exclude_from(&file.to_string_lossy(), &contents)?;
        }
        let options = self.exclude.iter().cloned().fold(options, SyncOptions::exclude);
        Ok(self.include.iter().cloned().fold(options, SyncOptions::include))
    }

    /// Runs a single sync. If the source is in a cluster, `reader` is the client that reads it.
    async fn once(
        &self,
        context: &CommandContext,
        reader: &Client,
        source: Location,
        destination: Location,
        options: SyncOptions,
    ) -> Outcome {
        let read = if let Location::Cluster(path) = &source { std::slice::from_ref(path) } else { &[] };
        let view = reader.at(self.at.time(reader, read).await?).with_whole_trees();
        let is_between_clusters = self.source_login.is_some() && matches!(destination, Location::Cluster(_));
        let client = if is_between_clusters { context.client().await? } else { reader };
        let source = expand(source, &view).await?;
        let buckets = (self.bucket(&self.source, None)?, self.bucket(&self.destination, Some(&source))?);
        let options = options.at(view.time());
        let (progress, shown) = progress::start();
        let trees = context.printing(client, print_plan);
        let trees = trees.progress(&progress);
        let result = match (&buckets, &source, &destination) {
            (_, Location::Cluster(from), Location::Cluster(to)) if is_between_clusters => {
                trees.sync_from_cluster(reader, from, to, &options).await
            }
            ((None, None), ..) => trees.sync(&source, &destination, &options).await,
            ((Some(bucket), None), _, Location::Cluster(path)) => {
                trees.sync_from_bucket(bucket, path, &options).await
            }
            ((None, Some(bucket)), Location::Cluster(path), _) => {
                trees.sync_to_bucket(path, bucket, &options).await
            }
            _ => {
                return Err(CommandFailure::Usage(
                    "when syncing with a bucket, the other path must be in the cluster, as in eggs:/path"
                        .to_owned(),
                ));
            }
        };
        drop(shown);
        let synced = result.as_ref().unwrap_or_else(|failed| failed.summary());
        if synced.has_skipped_removal {
            let why = if self.dry_run {
                "nothing would be removed, since not everything could be read"
            } else {
                "nothing was removed, since not everything could be copied"
            };
            context.out.remark(why);
        }
        copies::print_remarks(&context.out, &synced.copied);
        let reported = if synced.has_started { self.report(synced, &context.out) } else { Ok(()) };
        // The error of the sync is printed last, after the report.
        result.map_err(CommandFailure::from).and(reported)
    }

    /// Opens the bucket that `typed` names, or returns `None` if `typed` is not a bucket address. If a
    /// destination ends with `/`, the name of `source` is appended to it.
    fn bucket(&self, typed: &OsStr, source: Option<&Location>) -> Outcome<Option<Bucket>> {
        let mut text = typed.as_bytes().to_vec();
        if text.starts_with(b"eggs:") || !Address::is_meant(&text) {
            return Ok(None);
        }
        if let Some(Location::Cluster(source)) =
            source.filter(|_| text.ends_with(b"/") && !text.ends_with(b"://"))
        {
            text.extend(source.name().unwrap_or_default());
        }
        let text = String::from_utf8(text)
            .map_err(|_| CommandFailure::Usage("the address of a bucket must be UTF-8".to_owned()))?;
        let address: Address = text.parse().map_err(CommandFailure::Usage)?;
        Bucket::open(address.clone(), &self.cloud)
            .map(Some)
            .map_err(|error| CommandFailure::refused(address, error))
    }

    fn report(&self, synced: &Synced, out: &Out) -> Outcome {
        let report @ JsonSyncReport { copied_files, copied_bytes, same_files, removed, .. } =
            JsonSyncReport::of(synced);
        if self.json.json {
            out.json(&report)
        } else {
            let would = if self.dry_run { "would be " } else { "" };
            let bytes = size(copied_bytes);
            let files = count(copied_files, "file", "files");
            out.line(format_args!(
                "{files} ({bytes}) {would}copied, {same_files} unchanged, {removed} {would}removed"
            ))
        }
    }
}

fn read_patterns(file: &Path) -> io::Result<Vec<u8>> {
    let input: Box<dyn Read> =
        if file.as_os_str() == "-" { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    let mut contents = Vec::new();
    if input.take(PATTERN_FILE_BYTES_MAX + 1).read_to_end(&mut contents)? as u64 > PATTERN_FILE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(contents)
}

/// Expands a pattern in the source. Fails if several paths match, because the destination can mirror only one
/// directory.
async fn expand(source: Location, view: &View) -> Outcome<Location> {
    let Location::Cluster(path) = &source else { return Ok(source) };
    match &glob::expand(view, std::slice::from_ref(path)).await?[..] {
        found @ [first, second, ..] => {
            let why =
                format!("{} paths match, such as {first} and {second}; specify one directory", found.len());
            Err(CommandFailure::refused(path, why))
        }
        found => Ok(Location::Cluster(found.first().unwrap_or(path).clone())),
    }
}

/// Prints a line of a dry run.
/// Returns the path in the cluster for a local path in a mount.
fn in_cluster(location: &Location) -> Option<ClusterPath> {
    let Location::Local(local) = location else { return None };
    let typed = Some(local.as_os_str()).filter(|typed| !Address::is_meant(typed.as_bytes()))?;
    let path = InMount::find_local(typed)?.take().ok()?;
    // For a sync, only a typed slash means "into this directory", and `.` does not.
    Some(if typed.as_bytes().ends_with(b"/") { path } else { as_name(&path) })
}

fn print_plan(out: &Out, event: Event<'_>) -> Outcome {
    let Event::WouldSync { change, path, is_directory } = event else { return Ok(()) };
    out.named_line(copies::change_mark(change), path, None, if is_directory { b"/" } else { b"" })
}
