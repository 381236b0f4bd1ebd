//! Which deleted entries the collector would remove, and when. Uses the collector's own rules, and removes nothing.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use eggs_client::upkeep::{Keepers, Upkeep};
use eggs_client::{Client, ClientError, Death, ListOptions};
use eggs_janitor_core::collect::{Sum, Verdict, Visit, size};
use eggs_janitor_core::effort::Effort;
use eggs_janitor_core::places::Rule;
use eggs_proto::limits::{GRACE, LEVEL_PAST};
use eggs_proto::retention::ALL_VERSIONS;
use eggs_proto::{InodeId, Time, pb};
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::context::failure;
use crate::failure::Outcome;
use crate::output;
use crate::paths::ClusterPath;
use crate::policies;
use crate::times;
use crate::tree::{self, Entered, Visitor};
use eggs_trees::TreePath;

/// The most time that `policy set` takes to estimate what the new policy will remove.
const ESTIMATE_MAX: Duration = Duration::from_secs(5);

/// Everything that decides which dead entries are removed at one instant: snapshots, policies, and where directories
/// were.
pub struct Past {
    client: Client,
    upkeep: Upkeep,
    keepers: Keepers,
    now: Time,
    grace_ns: u64,
}

impl Past {
    /// For the present instant. `None` until all hosts are upgraded: before that, nothing is removed and there are no
    /// snapshots.
    pub async fn read(client: &Client) -> Result<Option<Past>, ClientError> {
        let map = client.cluster_map().await?;
        if map.level < LEVEL_PAST {
            return Ok(None);
        }
        let upkeep = Upkeep::new(client);
        let keepers = upkeep.keepers().await?;
        let grace_ns = match map.grace_ns {
            0 => u64::try_from(GRACE.as_nanos()).unwrap_or(u64::MAX),
            grace => grace,
        };
        Ok(Some(Past { client: client.clone(), upkeep, now: keepers.read_at(), keepers, grace_ns }))
    }

    /// The same for the instant from which the present policies of a directory are in force there.
    async fn with_policies_in_force(self, directory: InodeId) -> Result<Past, ClientError> {
        let now = policies::in_force_from(&self.rule(directory).await?, self.now);
        Ok(Past { now, ..self })
    }

    pub fn now(&self) -> Time {
        self.now
    }

    /// The rule for one directory.
    pub async fn rule(&self, directory: InodeId) -> Result<Rule, ClientError> {
        self.keepers.rule(&self.upkeep, directory, self.grace_ns).await
    }

    /// What becomes of a death. `newer` is the number of old versions of the name that died later.
    pub async fn judge(&self, death: &Death, newer: u32) -> Result<Verdict, ClientError> {
        let verdict =
            self.rule(death.directory).await?.judge(death.created_at, death.died_at, newer, self.now);
        if verdict != Verdict::Goes {
            return Ok(verdict);
        }
        let Death { directory, name, died_at, target, .. } = death;
        match self.upkeep.dead_entry(*directory, name, *died_at, *target).await? {
            Some(mut entry) => self.released(&mut entry).await,
            None => Ok(Verdict::Goes),
        }
    }

    /// What becomes of an entry that the rule of its directory does not keep any more. The collector also leaves a file that a reader
    /// holds (GC-4), the way to a snapshot (GC-9), and every name of an inode that has an older one (GC-2). Adds the attributes of a
    /// file of another shard.
    async fn released(&self, entry: &mut pb::Entry) -> Result<Verdict, ClientError> {
        let target = InodeId(entry.target);
        if let Some(pin) = self.keepers.pin_behind(&self.upkeep, entry).await? {
            return Ok(Verdict::Pinned(pin.clone()));
        }
        if entry.owned && !target.is_directory() {
            if entry.attributes.is_none() {
                entry.attributes = self.upkeep.attributes_of(target).await?;
            }
            let held_until = entry.attributes.as_ref().map_or(0, |attributes| attributes.held_until);
            if held_until > self.now.0 {
                return Ok(Verdict::Stays(Time(held_until)));
            }
        }
        let mut older = self.upkeep.older_entry(entry).await?;
        while let Some((directory, entry)) = older {
            if let Some(pin) = self.keepers.pin_behind(&self.upkeep, &entry).await? {
                return Ok(Verdict::Pinned(pin.clone()));
            }
            let rule = self.rule(directory).await?;
            let counted = rule.versions.iter().filter_map(|said| u32::try_from(said.value).ok());
            let most = counted.filter(|&versions| versions < ALL_VERSIONS).max().unwrap_or(0);
            let newer = self.upkeep.newer_deaths(directory, &entry, most).await?;
            match rule.judge(Time(entry.created_at), Time(entry.died_at), newer, self.now) {
                // Then it goes before this one.
                Verdict::Goes => older = self.upkeep.older_entry(&entry).await?,
                verdict => return Ok(verdict),
            }
        }
        Ok(Verdict::Goes)
    }
}

/// Called with every dead name that would be removed.
pub type Told = Box<dyn Fn(&TreePath, &pb::Entry) -> Outcome + Send + Sync>;

/// What would be removed, and what only snapshots keep.
#[derive(Debug, Clone, Copy)]
pub struct Sums {
    pub due: Sum,
    pub pinned: Sum,
    /// Nothing else is removed before this time, as policies and snapshots are now.
    pub next: Time,
    /// Whether the time was over before everything was looked at.
    pub is_part: bool,
}

/// Looks at all dead entries in a directory and below, for at most `patience`. Changes nothing.
pub async fn look(
    command: &'static str,
    past: Past,
    directory: InodeId,
    path: &ClusterPath,
    patience: Option<Duration>,
    told: Told,
) -> Outcome<Sums> {
    let deadline = patience.map(|patience| Instant::now() + patience);
    let sums = Sums { due: Sum::default(), pinned: Sum::default(), next: Time::MAX, is_part: false };
    let visitor = Arc::new(DryRun { past, deadline, told, sums: Mutex::new(sums), left: Mutex::default() });
    let root = Node { inode: directory, above: directory, death: None, lives: true, path: path.into() };
    tree::visit(visitor.clone(), vec![root], command).await?;
    let sums = *lock(&visitor.sums);
    Ok(sums)
}

struct DryRun {
    past: Past,
    deadline: Option<Instant>,
    told: Told,
    sums: Mutex<Sums>,
    /// Directories in which some dead entry stays.
    left: Mutex<BTreeSet<InodeId>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Node {
    inode: InodeId,
    above: InodeId,
    /// Set for a deleted directory that is removed if nothing stays in it (GC-7).
    death: Option<pb::Entry>,
    lives: bool,
    path: TreePath,
}

impl DryRun {
    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() > deadline)
    }

    async fn living(&self, node: &Node, children: &mut Vec<Node>) -> Outcome {
        let mut listing = self.past.client.list_inode(node.inode, ListOptions::default());
        loop {
            let page = match listing.next_page().await {
                Ok(Some(page)) => page,
                Ok(None) => break,
                // The directory was removed since it was found.
                Err(error) if error.is_not_found() => break,
                Err(error) => return Err(failure(&node.path, error)),
            };
            let directories = page.into_iter().filter(|entry| entry.target.is_directory());
            children.extend(directories.map(|entry| Node {
                inode: entry.target,
                above: node.inode,
                death: None,
                lives: true,
                path: node.path.join(&entry.name),
            }));
            if self.is_late() {
                break;
            }
        }
        Ok(())
    }

    async fn dead(&self, node: &Node, children: &mut Vec<Node>) -> Outcome {
        let on_path = |error| failure(&node.path, error);
        let rule = self.past.rule(node.inode).await.map_err(on_path)?;
        let mut visit = Visit::new(rule, self.past.now);
        let mut entries = self.past.upkeep.dead_entries(node.inode);
        loop {
            let page = match entries.next_page(Effort::LEAST.doubled(1).page_entries(1)).await {
                // The directory was purged or collected since it was found.
                Err(error) if error.is_not_found() => None,
                page => page.map_err(on_path)?,
            };
            let is_last = page.is_none() || self.is_late();
            let mut judged: Vec<_> =
                page.into_iter().flatten().flat_map(|entry| visit.entry(entry)).collect();
            if is_last {
                judged.extend(visit.end());
            }
            for (mut entry, mut verdict) in judged {
                if verdict == Verdict::Goes {
                    verdict = self.past.released(&mut entry).await.map_err(on_path)?;
                }
                self.judged(node, entry, verdict, children)?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Counts an entry, or leaves that to the visit of the directory that it leads to.
    fn judged(&self, node: &Node, entry: pb::Entry, verdict: Verdict, children: &mut Vec<Node>) -> Outcome {
        let (inode, path) = (InodeId(entry.target), node.path.join(&entry.name));
        let is_directory = entry.owned && inode.is_directory();
        let mut below = Node { inode, above: node.inode, death: None, lives: false, path };
        let until = match verdict {
            Verdict::Goes if is_directory => {
                below.death = Some(entry);
                children.push(below);
                return Ok(());
            }
            Verdict::Goes => return self.goes(&below.path, &entry),
            Verdict::Stays(until) => until,
            Verdict::Pinned(pin) => {
                lock(&self.sums).pinned.add(size(&entry));
                if pin.until == 0 { Time::MAX } else { Time(pin.until) }
            }
        };
        lock(&self.left).insert(node.inode);
        let mut sums = lock(&self.sums);
        sums.next = sums.next.min(until);
        if is_directory {
            children.push(below);
        }
        Ok(())
    }

    fn goes(&self, path: &TreePath, entry: &pb::Entry) -> Outcome {
        lock(&self.sums).due.add(size(entry));
        (self.told)(path, entry)
    }
}

impl Visitor for DryRun {
    type Node = Node;

    async fn enter(&self, node: &Node) -> Outcome<Entered<Node>> {
        let mut children = Vec::new();
        if !self.is_late() {
            if node.lives {
                self.living(node, &mut children).await?;
            }
            self.dead(node, &mut children).await?;
        }
        if self.is_late() {
            lock(&self.sums).is_part = true;
            lock(&self.left).insert(node.inode);
            children.clear();
        }
        Ok(Entered { children, broken: false })
    }

    async fn leave(&self, node: &Node, broken: bool) -> Outcome {
        // What could not be looked at may stay.
        let is_left = lock(&self.left).remove(&node.inode) || broken;
        match &node.death {
            Some(_) if is_left => {
                lock(&self.left).insert(node.above);
                Ok(())
            }
            Some(death) => self.goes(&node.path, death),
            None => Ok(()),
        }
    }
}

/// Asks the janitor to look at all dead entries in a directory and below. If it has too many jobs, that is no error:
/// its regular look comes later.
pub async fn collect_soon(client: &Client, directory: InodeId, path: impl fmt::Display) -> Outcome {
    match Upkeep::new(client).put_collection(directory, &path.to_string()).await {
        Err(error) if error.refusal().is_none() => Err(failure(path, error)),
        _ => Ok(()),
    }
}

/// How much a policy that was just set will remove.
#[derive(Debug, Serialize)]
pub struct Estimate {
    /// When the policy takes effect.
    at_ns: u64,
    at: Option<String>,
    names: u64,
    bytes: u64,
    pinned_bytes: u64,
    /// Nothing else is removed before this time; null if nothing else is, as policies and snapshots are now.
    next_ns: Option<u64>,
    next: Option<String>,
    /// True if there was no time to look at everything, so that it may be more.
    at_least: bool,
}

/// With `now` the policy takes effect at once, otherwise when no earlier one that keeps more still holds. `None` if nothing is
/// removed until all hosts are upgraded.
pub async fn estimate(
    command: &'static str,
    client: &Client,
    directory: InodeId,
    path: &ClusterPath,
    now: bool,
) -> Outcome<Option<Estimate>> {
    let on_path = |error| failure(path, error);
    let Some(past) = Past::read(client).await.map_err(on_path)? else { return Ok(None) };
    let past = match now {
        true => past,
        false => past.with_policies_in_force(directory).await.map_err(on_path)?,
    };
    let at = past.now();
    let sums = look(command, past, directory, path, Some(ESTIMATE_MAX), Box::new(|_, _| Ok(()))).await?;
    let next = Some(sums.next).filter(|&next| next < Time::MAX);
    Ok(Some(Estimate {
        at_ns: at.0,
        at: output::json_time(at),
        names: sums.due.entries,
        bytes: sums.due.bytes,
        pinned_bytes: sums.pinned.bytes,
        next_ns: next.map(|next| next.0),
        next: next.and_then(output::json_time),
        at_least: sums.is_part,
    }))
}

impl fmt::Display for Estimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let local = |at| times::local(Time(at), &TimeZone::system());
        if self.names == 0 && !self.at_least {
            return match self.next_ns {
                Some(next) => {
                    write!(f, "note: nothing deleted so far will be removed before {}", local(next))
                }
                None => f.write_str("note: nothing deleted so far will be removed"),
            };
        }
        let part = if self.at_least { "at least " } else { "" };
        let names = output::count(self.names, "deleted name", "deleted names");
        let (at, bytes) = (local(self.at_ns), output::size(self.bytes));
        write!(
            f,
            "note: {part}{names} will be due for removal by {at}, with {bytes}; `eggsctl gc run --dry-run` lists what is due now"
        )
    }
}
