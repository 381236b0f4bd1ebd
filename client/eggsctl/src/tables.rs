//! Output shared by the host and disk commands: tables, status lines, and the progress of waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use eggs_client::Client;
use eggs_proto::pb::BlockServiceInfo;
use eggs_proto::policy::class_name;
use eggs_proto::{BlockServiceId, Time, flags, pb};
use eggs_report::doctor::{OPEN, close_command, unfinished};
use eggs_report::{Collection, Error, Wait};
use eggs_shuckle_core::{hosts, kind_name};
use eggs_trees::path::escape;
use eggs_trees::{RESUMED_BYTES_MIN, times};

use crate::context::CommandContext;
use crate::failure::CommandFailure;
use crate::output::{count, size, table};
use crate::progress::ProgressLine;

impl From<Error> for CommandFailure {
    fn from(error: Error) -> CommandFailure {
        let advice = match error {
            Error::Client(error) => return error.into(),
            Error::BucketNotServed(bucket) => {
                let steps = format!(
                    "the cluster does not serve this bucket. Put its credentials and a new EGGS_BUCKET_KEY (`openssl rand -hex 32`) into the environment, and run `eggsctl down` and `eggsctl up -d --disk {bucket}:CLOUD`. On installed hosts, put them into /etc/eggsfs/cloud.env, and run `eggsctl disk add {bucket}:CLOUD` (docs/use/cloud.md)"
                );
                return CommandFailure::refused(bucket, steps);
            }
            Error::NoDisk(_) | Error::NoDiskOnHost(_) => "; `eggsctl disk ls` lists them",
            Error::DiskReadable(_) => {
                ": `eggsctl disk drain` moves its blocks and keeps all files safe; --yes removes it anyway"
            }
            Error::SeveralDisks(_) => "; --yes removes them anyway",
            _ => "",
        };
        CommandFailure::refused("", format_args!("{error}{advice}"))
    }
}

/// Returns a `Wait` that shows its progress, and waits indefinitely unless `--timeout` is given.
pub fn wait<'a>(context: &CommandContext, client: &'a Client) -> Wait<'a> {
    let mut line = ProgressLine::start();
    Wait::new(client, context.global.wait_timeout()).on_progress(move |left| line.say(left))
}

/// Prints a note for each disk directory that does not exist yet, because a mistyped path would fill the
/// wrong file system.
pub fn name_missing(disks: &[eggs_setup::Disk]) {
    for disk in disks.iter().filter(|disk| disk.is_missing()) {
        crate::output::complain(&format!(
            "note: {disk} is a new directory, on the same file system as its parent"
        ));
    }
}

/// Returns a `Setup` for this machine that shows what it is waiting for.
pub fn setup(context: &CommandContext) -> eggs_setup::Setup<'static> {
    let mut line = None;
    eggs_setup::Setup::new(context.global.wait_timeout(), move |left| {
        line.get_or_insert_with(ProgressLine::start).say(left);
    })
}

/// Returns a message that says that the cluster at these addresses is open, and which command closes it.
pub fn close_advice(shuckle: &[String]) -> String {
    format!("{OPEN}. `{}` closes it", close_command(shuckle))
}

/// Prints how to free space after the cluster has rejected a write because it is full.
pub async fn explain_history(context: &CommandContext) {
    const GENERAL: &str = "deleted files use space until garbage collection (`eggsctl gc status`); `eggsctl purge` removes them immediately, and their space is free within two minutes";
    let Ok(trees) = context.trees().await else { return };
    let advice = trees.full_cluster_advice(&eggs_trees::ClusterPath::root()).await;
    context.out.remark(advice.as_deref().unwrap_or(GENERAL));
}

/// Prints which unfinished files take up space. Called after a request was rejected for lack of space.
pub async fn explain_unfinished(context: &CommandContext) {
    let Ok(trees) = context.trees().await else { return };
    if let Some(what) = unfinished::named(trees.unfinished_files().await, RESUMED_BYTES_MIN, times::now()) {
        context.out.remark(format_args!("{what}; {}", unfinished::ADVICE));
    }
}

/// Formats the progress of garbage collection as one line.
pub fn collection_line(collection: &Collection) -> String {
    let mut line = format!("{} freed, {} due", size(collection.freed_bytes), size(collection.due_bytes));
    if collection.due_names > 0 {
        line.push_str(&format!(" in {}", count(collection.due_names, "name", "names")));
    }
    if let Some(seconds) = collection.seconds_left.filter(|_| !collection.paused) {
        let left = humantime::format_duration(Duration::from_secs(seconds));
        line.push_str(&format!(" (done in {left})"));
    }
    if collection.falls_behind {
        let late = humantime::format_duration(Duration::from_secs(collection.seconds_late));
        line.push_str(&format!(", {late} behind"));
    }
    if collection.pinned_bytes > 0 {
        line.push_str(&format!(", {} kept only by snapshots", size(collection.pinned_bytes)));
    }
    if collection.paused {
        line.push_str("; paused: `eggsctl gc run` resumes it");
    }
    line
}

/// Returns a line that counts the directories whose policy was set by an earlier release and that were not
/// listed by name, if there are any.
pub fn more_old_policies(collection: &Collection) -> Option<String> {
    let more = collection.old_policies_total.saturating_sub(collection.old_policies.len() as u64);
    (more > 0).then(|| format!("and {}", count(more, "more directory", "more directories")))
}

/// Returns a text such as `unreachable since 11:24`, or `down` if `last_seen` is unset. It is unset if the
/// registry has elected a leader since, because a new leader does not inherit the last-seen times.
pub fn unreachable(last_seen: u64) -> String {
    if last_seen == 0 {
        "down".to_owned()
    } else {
        format!("unreachable since {}", times::readable(Time(last_seen)))
    }
}

/// Returns the policies that are set on a directory itself, on one line.
pub fn own_policies(policies: &eggs_client::DirectoryPolicies) -> Option<String> {
    let mut own = eggs_trees::policy::lines(policies);
    own.retain(|line| line.is_own);
    // `snapshot` is the older spelling of these two.
    if own.iter().any(|line| ["keep", "versions"].contains(&line.name)) {
        own.retain(|line| line.name != "snapshot");
    }
    own.iter().map(|line| format!("{}={}", line.name, line.text)).reduce(|all, one| all + " " + &one)
}

/// Sorts disks by class, host and folder.
pub fn sort_disks(map: &mut pb::ClusterMapReply) {
    map.block_services
        .sort_by(|a, b| (a.storage_class, &a.address, &a.path).cmp(&(b.storage_class, &b.address, &b.path)));
}

/// Formats a table with one line per disk. Problems are listed below the table, because a column for them
/// would be too wide.
pub fn disk_table(disks: &[BlockServiceInfo]) -> String {
    let header = ["DISK", "CLASS", "DOMAIN", "CAPACITY", "USED", "AVAILABLE", "BLOCKS", "STATE", "PATH"];

    let rows = disks.iter().map(|disk| {
        let room = |bytes| if flags::is_bucket(disk.flags) { "-".to_owned() } else { size(bytes) };
        [
            BlockServiceId(disk.id).to_string(),
            class_name(disk.storage_class),
            disk.failure_domain.clone(),
            room(disk.capacity_bytes),
            size(disk.used_bytes),
            room(disk.available_bytes),
            disk.blocks.to_string(),
            disk_state(disk),
            format!("{} {}", disk.address, disk.path),
        ]
    });
    let mut text = table(header, &[3, 4, 5, 6], rows);
    for disk in disks.iter().filter(|disk| !disk.problem.is_empty()) {
        text.push_str(&format!("\n{}: {}", BlockServiceId(disk.id), escape(disk.problem.as_bytes())));
    }
    text
}

/// Returns `ok`, or a short list of the disk's problems.
pub fn disk_state(disk: &BlockServiceInfo) -> String {
    let mut words: Vec<String> =
        flags::names(disk.flags & !flags::STALE).into_iter().map(str::to_owned).collect();
    if disk.flags & flags::STALE != 0 {
        words.push(unreachable(disk.last_seen));
    }
    if disk.read_only {
        words.push("read-only".to_owned());
    }
    if disk.is_unverified() {
        words.push("being checked".to_owned());
    }
    if disk.io_errors > 0 {
        words.push(count(disk.io_errors, "I/O error", "I/O errors"));
    }
    if disk.reported_blocks > 0 {
        words.push(count(disk.reported_blocks, "bad block reported", "bad blocks reported"));
    }
    if words.is_empty() && !disk.problem.is_empty() {
        words.push("see below".to_owned());
    }
    if words.is_empty() { "ok".to_owned() } else { words.join(", ") }
}

fn stores_of<'a>(map: &'a pb::ClusterMapReply, host: &'a str) -> impl Iterator<Item = &'a pb::StoreInfo> {
    map.stores.iter().filter(move |store| store.host == host)
}

/// Formats a table with one line per host.
pub fn host_table(map: &pb::ClusterMapReply) -> String {
    let header = ["HOST", "STATE", "REPLICAS", "LEADERS", "CLOCK", "STORES"];

    let rows = hosts(map).into_iter().map(|host| {
        [
            host.name.clone(),
            host_state(&host, map),
            host.replicas.to_string(),
            host.leaders.to_string(),
            clock(host.clock_offset),
            stores_text(map, &host.name),
        ]
    });
    table(header, &[2, 3, 4], rows)
}

/// Returns the name and the state of each host that has a problem.
pub fn hosts_with_problems(map: &pb::ClusterMapReply) -> Vec<(String, String)> {
    let states = hosts(map).into_iter().map(|host| (host.name.clone(), host_state(&host, map)));
    states.filter(|(_, state)| state != "ok").collect()
}

/// Returns `ok`, or a list of the host's problems.
fn host_state(host: &eggs_shuckle_core::HostSummary, map: &pb::ClusterMapReply) -> String {
    let mut words = Vec::new();
    if !host.alive {
        let seen = stores_of(map, &host.name).map(|store| store.last_seen).max().unwrap_or(0);
        words.push(unreachable(seen));
    } else if host.stores_alive < host.stores {
        let down = stores_of(map, &host.name).filter(|store| !store.alive);
        let kinds: Vec<&str> = down.map(|store| kind_name(store.kind())).collect();
        words.push(format!("{} down", kinds.join(", ")));
    }
    match host.drain() {
        Some(drain) => words.push(format!("draining: {drain}")),
        None if host.draining => words.push("drained".to_owned()),
        None => {}
    }
    for store in stores_of(map, &host.name).filter(|store| store.alive && !store.problem.is_empty()) {
        let problem = escape(store.problem.as_bytes());
        words.push(format!("{}: {problem}", kind_name(store.kind())));
    }
    if words.is_empty() { "ok".to_owned() } else { words.join("; ") }
}

/// Formats a clock offset, as in `+12 ms`.
fn clock(nanoseconds: i64) -> String {
    let milliseconds = nanoseconds as f64 / 1e6;
    if milliseconds.abs() < 0.5 { "0 ms".to_owned() } else { format!("{milliseconds:+.0} ms") }
}

/// Lists the kinds of metadata services (stores) at each address of `host`, as in `10.0.0.1:5000 crossdir,
/// shard, shuckle`.
fn stores_text(map: &pb::ClusterMapReply, host: &str) -> String {
    let mut kinds = BTreeMap::<&str, BTreeSet<&str>>::new();
    for store in stores_of(map, host) {
        kinds.entry(&store.address).or_default().insert(kind_name(store.kind()));
    }
    let texts =
        kinds.into_iter().map(|(address, kinds)| format!("{address} {}", Vec::from_iter(kinds).join(", ")));
    texts.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use eggs_report_fixture::map;

    use super::*;

    #[test]
    fn golden_hosts() {
        let mut map = map();
        let on = |host: &'static str| move |store: &&mut pb::StoreInfo| store.host == host;
        map.stores.iter_mut().filter(on("a")).for_each(|store| (store.alive, store.last_seen) = (false, 0));
        map.stores.iter_mut().filter(on("c")).for_each(|store| store.draining = true);
        map.stores[3].clock_offset = 12_300_000;
        assert_eq!(
            host_table(&map),
            "HOST  STATE                                                                                            REPLICAS  LEADERS   CLOCK  STORES\n\
             a     down                                                                                                  258        0    0 ms  a:5000 crossdir, shard, shuckle\n\
             b     ok                                                                                                    258      768  +12 ms  b:5000 crossdir, shard, shuckle\n\
             c     draining: 258 replicas still to move, 258 of them wait for another live host that can take them       258        0    0 ms  c:5000 crossdir, shard, shuckle"
        );
    }

    #[test]
    fn clock_offsets_are_shown_in_milliseconds() {
        assert_eq!(clock(0), "0 ms");
        assert_eq!(clock(-400_000), "0 ms");
        assert_eq!(clock(-700_000_000), "-700 ms");
    }

    #[test]
    fn paused_collection_still_shows_figures() {
        let task = pb::JanitorTask {
            kind: pb::JanitorTaskKind::JanitorTaskCollect.into(),
            bytes_done: 5 << 20,
            bytes_total: 6 << 20,
            spans_total: 20,
            seconds_left: 1,
            bytes_pinned: 2 << 20,
            ..pb::JanitorTask::default()
        };
        let janitor = Some(pb::JanitorInfo { tasks: vec![task], ..pb::JanitorInfo::default() });
        let mut map = pb::ClusterMapReply { janitor, ..pb::ClusterMapReply::default() };
        let line = collection_line(&Collection::of(&map));
        assert_eq!(
            line,
            "5.0 MiB freed, 1.0 MiB due in 20 names (done in 1s), 2.0 MiB kept only by snapshots"
        );
        map.collection_paused = true;
        let line = collection_line(&Collection::of(&map));
        let figures = "5.0 MiB freed, 1.0 MiB due in 20 names, 2.0 MiB kept only by snapshots";
        assert_eq!(line, format!("{figures}; paused: `eggsctl gc run` resumes it"));
    }
}
