//! `sync`: makes a directory like another one by copying the differences.
//!
//! Each directory of the destination is listed and remembered as numbers ([`state`]). The code of `put`, `get` and `cp`
//! copies what the source has beside that. Names that the source lacks are removed at the end, if every copy succeeded
//! ([`delete`]).

mod copier;
mod delete;
mod ends;
mod scope;
mod state;

use std::collections::HashSet;
use std::ffi::OsString;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clap::Args;
use serde::Serialize;

use crate::cli::{AtArg, JsonFlag};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::output::{Out, complain, size};
use crate::paths::ClusterPath;
use crate::progress::Progress;
use crate::sizes;
use crate::transfer::each;
use crate::transfer::partial::is_partial;
use crate::tree::{self, Entered, Visitor};
use copier::Copier;
use delete::Doomed;
use eggs_trees::TreePath;
use ends::{End, From, Item, To};
use scope::Rule;
use state::{Difference, State, There};

/// Make a directory like another one: copy what differs
///
/// `eggs:/path` is a path in the cluster, and every other path is local. One of the two must be in the cluster. DST and
/// the directories above it are made if they do not exist. If DST ends with `/`, SRC is copied into it under its own
/// name. If a mount of the cluster leads from one of the two into the other, nothing is copied.
///
/// Files with the same size and modification time are not copied again. Within the cluster they must have the same
/// checksum, too. Their permissions, owners and the extended attributes of users are set if they differ; extended
/// attributes that only DST has stay. What is replaced or removed in the cluster can be brought back.
///
/// If it is interrupted, run the same command again: files of 64 MiB or more continue where they stopped.
#[derive(Debug, Args)]
pub struct Sync {
    /// Remove what SRC does not have, after everything was copied. Nothing is removed if a part of SRC could not be
    /// read or copied, or if SRC is empty. Devices that only root can make do not count
    #[arg(long)]
    delete: bool,
    /// Compare checksums of files of the same size, not their modification times
    #[arg(short, long)]
    checksum: bool,
    /// Neither copy nor remove what matches; can be repeated. A pattern with a `/` is for the path below SRC, others
    /// are for names. One that ends with a `/` is for directories
    #[arg(long, value_name = "PATTERN", value_parser = Rule::typed)]
    exclude: Vec<Rule>,
    /// Copy names that match, even if --exclude matches them, too; can be repeated. Excluded directories are not
    /// searched
    #[arg(long, value_name = "PATTERN", value_parser = Rule::typed)]
    include: Vec<Rule>,
    /// Neither read nor change other file systems that are mounted below the local directory. The mountpoints of SRC
    /// are copied as empty directories, and --delete keeps what DST has below them
    #[arg(short = 'x', long)]
    one_file_system: bool,
    /// Change nothing: print what would be copied (+ new, ~ changed) and removed (-)
    #[arg(short = 'n', long, conflicts_with = "json")]
    dry_run: bool,
    /// Send at most this many bytes per second, as in 500K or 10M; at least 100K
    #[arg(long, value_name = "RATE", value_parser = rate)]
    bwlimit: Option<u64>,
    #[command(flatten)]
    at: AtArg,
    #[command(flatten)]
    json: JsonFlag,
    /// Directory to copy. A path in the cluster can be a pattern with a single match
    #[arg(value_name = "SRC")]
    source: OsString,
    /// Directory to make like it
    #[arg(value_name = "DST")]
    destination: OsString,
}

/// At a lower rate, a span of a large file would take longer than a writer may be silent.
fn rate(text: &str) -> Result<u64, String> {
    const RATE_MIN: u64 = 100 << 10;
    let rate = sizes::typed(text)?;
    if rate < RATE_MIN { Err("at least 100K a second is needed".to_owned()) } else { Ok(rate) }
}

#[derive(Debug, Default)]
struct Counts {
    /// Entries of SRC.
    seen: AtomicU64,
    /// What a dry run would copy. In other runs, [`Progress`] counts what was copied.
    planned_files: AtomicU64,
    planned_bytes: AtomicU64,
    same: AtomicU64,
    attributes: AtomicU64,
    removed: AtomicU64,
}

#[derive(Debug, Serialize)]
struct JsonReport {
    copied_files: u64,
    copied_bytes: u64,
    same_files: u64,
    /// Files of which only permissions, owners or extended attributes were set.
    changed_attributes: u64,
    /// Files, and whole directories.
    removed: u64,
}

struct SyncTree {
    sync: Sync,
    copier: Copier,
    /// The local file system that the copy stays in, with --one-file-system.
    device: Option<u64>,
    progress: Progress,
    counts: Counts,
    /// What is removed after everything was copied.
    doomed: Mutex<Vec<Doomed>>,
    /// Some files wait until directories with their names are removed, or the reverse.
    in_the_way: AtomicBool,
    /// The removal is done, and what is still there stays.
    removed: AtomicBool,
    out: Mutex<Out>,
    command: &'static str,
}

struct Node {
    from: From,
    to: To,
    /// The path below SRC.
    path: TreePath,
    /// Attributes the directory should get.
    state: State,
    /// The destination has the directory with these attributes.
    is_same: bool,
    touched: AtomicBool,
}

impl Sync {
    pub async fn run(self, context: &Context) -> Outcome {
        let (source, destination) = (End::typed(&self.source)?, End::typed(&self.destination)?);
        let read = if let End::Cluster(path) = &source { std::slice::from_ref(path) } else { &[] };
        let view = self.at.view(context, read).await?;
        if matches!(source, End::Local(_)) && !view.time().is_unset() {
            let words = "--at needs a source in the cluster, as in eggs:/path: only that has a past";
            return Err(Failure::Usage(words.to_owned()));
        }
        let source = source.expand(&view).await?;
        let (progress, shown) = crate::progress::start();
        if let Some(rate) = self.bwlimit {
            progress.limit(rate);
        }
        let copier =
            Copier::new(&view, &source, &destination, self.checksum, progress.clone(), context.command)?;
        let (from, state) = ends::source(&view, &source).await?;
        let destination = destination.for_source(&source)?;
        let device = self.check_mounts(&view, &source, &destination).await?;
        let to = ends::destination(&view, &destination, &from, &self).await?;
        let is_same = copier.has(&to, &state).await;
        let root = || Node {
            from: from.clone(),
            to: to.clone(),
            path: TreePath::from(&ClusterPath::root()),
            state: state.clone(),
            is_same,
            touched: AtomicBool::new(false),
        };
        let (dry_run, json) = (self.dry_run, self.json.json);
        let syncer = Arc::new(SyncTree {
            sync: self,
            copier,
            device,
            progress,
            counts: Counts::default(),
            doomed: Mutex::default(),
            in_the_way: AtomicBool::new(false),
            removed: AtomicBool::new(false),
            out: Mutex::new(context.out()),
            command: context.command,
        });
        let copied = tree::visit(syncer.clone(), vec![root()], context.command).await;
        let doomed = std::mem::take(&mut *locked(&syncer.doomed));
        let outcome = match copied {
            Ok(()) if doomed.is_empty() => Ok(()),
            Ok(()) if syncer.counts.seen.load(Relaxed) == 0 => {
                let why = "SRC is empty: nothing is removed. `rm -r` removes what is meant to go";
                Err(Failure::refused("", why))
            }
            Ok(()) if dry_run => syncer.plan_removal(&doomed),
            Ok(()) => syncer.remove(doomed, root()).await,
            Err(failure) => {
                if syncer.sync.delete && !failure.is_final() {
                    let why = match dry_run {
                        true => "nothing would be removed, since not everything could be read",
                        false => "nothing was removed, since not everything could be copied",
                    };
                    complain(&format!("eggsctl: {}: {why}", context.command));
                }
                Err(failure)
            }
        };
        drop(shown);
        syncer.copier.say_what_is_not_kept();
        syncer.report(dry_run, json)?;
        outcome
    }
}

impl SyncTree {
    fn out(&self) -> MutexGuard<'_, Out> {
        locked(&self.out)
    }

    /// Removes what SRC does not have, and copies what had to wait for that.
    async fn remove(self: &Arc<Self>, doomed: Vec<Doomed>, root: Node) -> Outcome {
        let broken = delete::remove(self, doomed).await?;
        self.removed.store(true, Relaxed);
        if self.in_the_way.swap(false, Relaxed) {
            let (copied, _) = self.progress.all_copied();
            self.counts.same.store(0, Relaxed);
            tree::visit(self.clone(), vec![root], self.command).await?;
            // The files that were copied before count as the same now.
            let same = self.counts.same.load(Relaxed);
            self.counts.same.store(same.saturating_sub(copied), Relaxed);
        }
        if broken { Err(Failure::Reported) } else { Ok(()) }
    }

    fn report(&self, dry_run: bool, json: bool) -> Outcome {
        let (mut out, counts) = (self.out(), &self.counts);
        let count = |counter: &AtomicU64| counter.load(Relaxed);
        let (files, bytes) = match dry_run {
            true => (count(&counts.planned_files), count(&counts.planned_bytes)),
            false => self.progress.all_copied(),
        };
        let (same, removed) = (count(&counts.same), count(&counts.removed));
        if json {
            out.json(&JsonReport {
                copied_files: files,
                copied_bytes: bytes,
                same_files: same,
                changed_attributes: count(&counts.attributes),
                removed,
            })?;
        } else {
            let (would, bytes) = (if dry_run { "would be " } else { "" }, size(bytes));
            out.line(format_args!(
                "{files} files ({bytes}) {would}copied, {same} are the same, {removed} {would}removed"
            ))?;
        }
        out.flush()
    }

    /// Prints a line of the plan in a dry run. Returns true if it is one.
    fn planned(&self, mark: &str, above: &TreePath, name: &[u8], is_directory: bool) -> Outcome<bool> {
        if self.sync.dry_run {
            let path = above.join(name).to_bytes();
            let path = path.strip_prefix(b"/").unwrap_or(&path);
            self.out().named_line(mark, path, None, if is_directory { b"/" } else { b"" })?;
        }
        Ok(self.sync.dry_run)
    }

    /// Prints what [`SyncTree::remove`] would remove.
    fn plan_removal(&self, doomed: &[Doomed]) -> Outcome {
        for Doomed { path, files, directories, .. } in doomed {
            for name in files {
                self.planned("- ", path, name, false)?;
            }
            for name in directories {
                self.planned("- ", path, name, true)?;
            }
            self.counts.removed.fetch_add((files.len() + directories.len()) as u64, Relaxed);
        }
        Ok(())
    }

    /// Whether something of another kind has the name in the destination, and must be removed first.
    fn has_to_wait(&self, there: &There, item: &Item) -> bool {
        let waits = self.sync.delete
            && !self.removed.load(Relaxed)
            && there.has_other_kind(&item.name, item.state.is_directory());
        if waits {
            self.in_the_way.store(true, Relaxed);
        }
        waits && !self.sync.dry_run
    }

    /// Copies some entries of a directory that differ, or sets their attributes. Returns true if something was refused.
    async fn page(&self, node: &Node, to: &To, there: &There, page: Vec<Item>) -> Outcome<bool> {
        let (mut copied, mut given, mut broken) = (Vec::new(), Vec::new(), false);
        for item in page {
            self.progress
                .comparing(|| node.path.join(&item.name).to_string().trim_start_matches('/').to_owned());
            let same = match there.may_be_same(&item.name, &item.state) {
                false => None,
                true => match self.copier.same_contents(to, there, &item).await {
                    Err(failure) if !failure.is_final() => {
                        failure.print(self.command);
                        broken = true;
                        continue;
                    }
                    same => Some(same?),
                },
            };
            let difference = there.difference(&item.name, &item.state, same);
            let (mark, list) = match difference {
                Difference::None => {
                    self.counts.same.fetch_add(1, Relaxed);
                    continue;
                }
                Difference::Attributes => ("~ ", &mut given),
                Difference::Contents => ("~ ", &mut copied),
                Difference::Missing => ("+ ", &mut copied),
            };
            if self.has_to_wait(there, &item) {
                continue;
            }
            if difference != Difference::Attributes {
                self.counts.planned_files.fetch_add(1, Relaxed);
                self.counts.planned_bytes.fetch_add(item.state.bytes(), Relaxed);
            }
            if !self.planned(mark, &node.path, &item.name, false)? {
                list.push(item);
            }
        }
        if copied.is_empty() && given.is_empty() {
            return Ok(broken);
        }
        node.touched.store(true, Relaxed);
        self.copier.open_up(to)?;
        let give = |item| async move {
            let is_changed = self.copier.give(to, &item).await?;
            if is_changed { &self.counts.attributes } else { &self.counts.same }.fetch_add(1, Relaxed);
            Ok(())
        };
        broken |= each(given, self.command, give).await?;
        if matches!(node.from, From::Local(_)) {
            // What comes out of the cluster is expected where it is copied.
            self.progress.expect_bytes(copied.iter().map(|item| item.state.bytes()).sum());
        }
        let copying = Box::pin(self.copier.copy(&node.from, to, copied));
        Ok(broken | self.progress.copying(copying).await?)
    }

    /// Notes what a directory of the source does not have. `names` are those it has.
    async fn doom(&self, node: &Node, to: &To, names: &Names) -> Outcome {
        let Some(there) = to.as_read() else { return Ok(()) };
        let (mut files, mut directories) = (Vec::new(), Vec::new());
        let mut reader = self.copier.read(&there);
        while let Some(page) = reader.next().await? {
            for item in page.items {
                let is_directory = item.state.is_directory();
                if names.has(&item.name, is_directory) || self.keeps(to, &node.path, &item) {
                    continue;
                }
                if is_directory { &mut directories } else { &mut files }.push(item.name);
            }
        }
        if !files.is_empty() || !directories.is_empty() {
            let (to, path, state) = (to.clone(), node.path.clone(), node.state.clone());
            locked(&self.doomed).push(Doomed { to, path, state, files, directories });
        }
        Ok(())
    }
}

/// The names in a directory of the source.
#[derive(Default)]
struct Names(RandomState, HashSet<u64>);

impl Names {
    fn add(&mut self, item: &Item) {
        self.1.insert(self.0.hash_one((&item.name[..], item.state.is_directory())));
    }

    fn has(&self, name: &[u8], is_directory: bool) -> bool {
        self.1.contains(&self.0.hash_one((name, is_directory)))
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Visitor for SyncTree {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let to = self.copier.arrive(&node.to, Some(&node.state).filter(|_| !self.sync.dry_run)).await?;
        let (mut entered, mut names) = (Entered { children: Vec::new(), broken: false }, Names::default());
        // SRC itself may be a link to its file system.
        if node.path.name().is_some() && matches!(&node.from, From::Local(path) if self.is_elsewhere(path)) {
            return Ok(entered);
        }
        let there = self.copier.list(&to).await?;
        let mut source = self.copier.read_source(&node.from);
        while let Some(page) = source.next().await? {
            entered.broken |= page.broken;
            self.copier.note_not_kept(&page);
            self.counts.seen.fetch_add(page.items.len() as u64, Relaxed);
            let mut files = Vec::new();
            for item in page.items {
                if self.sync.delete {
                    names.add(&item);
                }
                let is_directory = item.state.is_directory();
                // Earlier versions have copied partial files into the cluster. They are not copied on.
                if self.sync.leaves_out(&node.path, &item.name, is_directory) || is_partial(&item.name) {
                    continue;
                }
                if !is_directory {
                    files.push(item);
                    continue;
                }
                if self.keeps(&to, &node.path, &item) {
                    continue;
                }
                let difference = there.difference(&item.name, &item.state, None);
                if difference == Difference::Missing {
                    if self.has_to_wait(&there, &item) {
                        continue;
                    }
                    if !self.planned("+ ", &node.path, &item.name, true)? {
                        self.copier.open_up(&to)?;
                    }
                    node.touched.store(true, Relaxed);
                }
                entered.children.push(Node {
                    from: node.from.below(&item),
                    to: to.below(&item.name),
                    path: node.path.join(&item.name),
                    state: item.state,
                    is_same: difference == Difference::None,
                    touched: AtomicBool::new(false),
                });
            }
            entered.broken |= self.page(node, &to, &there, files).await?;
        }
        if self.sync.delete && !entered.broken {
            self.doom(node, &to, &names).await?;
        }
        Ok(entered)
    }

    /// Sets the attributes last, because adding files changes the modification time.
    async fn leave(&self, node: &Node, _: bool) -> Outcome {
        if self.sync.dry_run || node.is_same && !node.touched.load(Relaxed) {
            return Ok(());
        }
        self.copier.finish(&node.to, &node.state).await
    }
}
