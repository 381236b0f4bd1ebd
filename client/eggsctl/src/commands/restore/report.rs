//! Output of `restore`: its plan, and the commands to run next.

use std::path::Path;

use eggs_backup::{PACKAGED_DATA, RestorePlan};
use eggs_proto::Time;
use eggs_proto::limits::{CLASS_FLASH, CLOCK_AHEAD_MAX};
use eggs_proto::policy::class_name;
use eggs_proto::text::{duration, period};
use eggs_shuckle_core::restored::BackedUpDisk;
use eggs_trees::path::quoted;
use eggs_trees::times;
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::output::{count, counts, json_time};

/// Listen address suggested for a read-only trial restore. It does not conflict with the ports of a default
/// cluster.
const TRIAL_ADDRESS: &str = "127.0.0.1:5100";

#[derive(Debug, Serialize)]
pub(super) struct JsonRestore {
    /// False if the command only printed its plan.
    restored: bool,
    read_only: bool,
    data: String,
    place: String,
    cut_ns: u64,
    cut: Option<String>,
    /// Whether the old cluster has kept, rather than erased, the blocks that this backup refers to.
    promised: bool,
    /// For a backup in a bucket, the time as of which the bucket has all file contents.
    complete_at_ns: Option<u64>,
    complete_at: Option<String>,
    old_cluster: String,
    /// Id of the new cluster, or null if nothing was restored.
    cluster: Option<String>,
    restores: u32,
    disks: Vec<String>,
    buckets: Vec<String>,
    missing: Vec<JsonMissing>,
    /// Number of live files that have data on none of the given disks and buckets.
    unreadable_files: u64,
    may_be_more_unreadable: bool,
    users: Vec<String>,
    snapshots: usize,
    /// Path of the old cluster's secret, or null if the cluster gets a new secret.
    secret_file: Option<String>,
    moved_aside: Vec<String>,
    notes: Vec<String>,
    /// The commands to run next.
    next: Vec<String>,
}

#[derive(Debug, Serialize)]
struct JsonMissing {
    block_service: String,
    host: String,
    path: String,
}

pub(super) fn json(plan: &RestorePlan, cloud: &eggs_cloud::Settings, restored: bool) -> JsonRestore {
    let text = |path: &Path| path.display().to_string();
    let missing = |disk: &BackedUpDisk| JsonMissing {
        block_service: disk.id.to_string(),
        host: disk.host.clone(),
        path: disk.path.clone(),
    };
    JsonRestore {
        restored,
        read_only: plan.is_read_only,
        data: text(&plan.data),
        place: plan.place.clone(),
        cut_ns: plan.cut.0,
        cut: json_time(plan.cut),
        promised: plan.is_promised,
        complete_at_ns: plan.complete_at.map(|instant| instant.0),
        complete_at: plan.complete_at.and_then(json_time),
        old_cluster: plan.contents.cluster.to_string(),
        cluster: restored.then(|| plan.cluster.to_string()),
        restores: plan.restores,
        disks: plan.disks.iter().map(|disk| text(&disk.path)).collect(),
        buckets: plan.buckets.clone(),
        missing: plan.missing.iter().map(missing).collect(),
        unreadable_files: plan.unreadable.files,
        may_be_more_unreadable: plan.unreadable.may_be_more,
        users: plan.contents.users.iter().map(|user| user.name.clone()).collect(),
        snapshots: plan.contents.snapshots.len(),
        secret_file: plan.secret.as_deref().map(text),
        moved_aside: plan.old_stores.iter().map(|store| text(store)).collect(),
        notes: plan.notes.iter().map(ToString::to_string).collect(),
        next: commands(plan, cloud).into_iter().map(|(command, _)| command).collect(),
    }
}

/// Describes the backup that was found and the changes that the restore will make.
pub(super) fn plan(plan: &RestorePlan, now: Time) -> String {
    let mut lines = plan.notes.iter().map(|note| ("note", note.to_string())).collect::<Vec<_>>();
    let age = match plan.cut.since(now) {
        ahead if ahead > CLOCK_AHEAD_MAX => {
            format!("{} ahead of this machine's clock", period(ahead.as_secs()))
        }
        _ => format!("{} old", duration(now.since(plan.cut).as_secs())),
    };
    lines.push(("backup", format!("taken {}, {age}, from {}", local(plan.cut), plan.place)));
    if !plan.is_promised {
        let why = "the cluster has created a later backup, and may have erased blocks of files that were deleted or moved since this one";
        lines.push(("warning", why.to_owned()));
    }
    lines.extend(completeness(plan).map(|words| ("contents", words)));
    let missing = plan.missing.iter().filter(|disk| !disk.is_bucket).count();
    let listed = plan.contents.disks.iter().filter(|disk| !disk.is_bucket && !disk.is_removed).count();
    lines.push(("disks", format!("{} of the cluster's {listed} were given", listed - missing)));
    let name = |disk: &BackedUpDisk| {
        if disk.is_bucket { disk.path.clone() } else { format!("{}:{}", disk.host, disk.path) }
    };
    lines.extend(plan.missing.iter().map(|disk| ("missing", name(disk))));
    lines.push(("files", readability(plan)));
    lines.push(("users", users(plan)));
    lines.extend(other_contents(plan).map(|words| ("also back", words)));
    lines.push(("secret", secret(plan)));
    lines.extend(replicas(plan).map(|words| ("replicas", words)));
    lines.extend(changes(plan).into_iter().map(|change| ("it will", change)));
    lines.into_iter().map(|(label, words)| format!("{label:<10} {words}")).collect::<Vec<_>>().join("\n")
}

pub(super) fn next_steps(plan: &RestorePlan, cloud: &eggs_cloud::Settings) -> String {
    let mut text = format!("\nRestored the cluster as of {}.", local(plan.cut));
    if let Some(words) = completeness(plan) {
        text.push_str(&format!(" Its contents are {words}."));
    }
    text.push_str(" Next:");
    for (command, purpose) in commands(plan, cloud) {
        text.push_str(&format!("\n  # {purpose}\n  {command}"));
    }
    text
}

fn local(time: Time) -> String {
    times::local(time, &TimeZone::system())
}

/// Describes up to when the bucket has all file contents. Returns `None` unless the backup is from a bucket.
fn completeness(plan: &RestorePlan) -> Option<String> {
    let words = match plan.complete_at {
        Some(instant) => format!("complete in the bucket up to {}", local(instant)),
        None => "not complete in the bucket, which was still being filled".to_owned(),
    };
    plan.buckets.contains(&plan.place).then_some(words)
}

fn readability(plan: &RestorePlan) -> String {
    let at_least = if plan.unreadable.may_be_more { "at least " } else { "" };
    match plan.unreadable.files {
        0 if !plan.unreadable.may_be_more && !plan.is_promised => {
            "no live file needs a disk or bucket that was not given".to_owned()
        }
        0 if !plan.unreadable.may_be_more => {
            "all live files can be read from the given disks and buckets".to_owned()
        }
        files => format!(
            "{at_least}{} data that is stored only on the missing disks or buckets",
            count(files, "living file lacks", "living files lack")
        ),
    }
}

fn users(plan: &RestorePlan) -> String {
    let names = plan.contents.users.iter().map(|user| user.name.as_str()).collect::<Vec<_>>();
    if names.is_empty() {
        "none".to_owned()
    } else {
        format!(
            "{}; users, logins, keys and links that were revoked after the backup are valid again",
            names.join(", ")
        )
    }
}

fn other_contents(plan: &RestorePlan) -> Option<String> {
    counts([
        (plan.contents.grants, "grant", "grants"),
        (plan.contents.access_keys as u64, "access key", "access keys"),
        (plan.contents.share_links as u64, "share link", "share links"),
        (plan.contents.snapshots.len() as u64, "snapshot", "snapshots"),
        (plan.contents.exports.len() as u64, "export", "exports"),
    ])
}

fn secret(plan: &RestorePlan) -> String {
    match &plan.secret {
        Some(path) => {
            format!("{}; if it is the old cluster's, logins and access keys stay valid", path.display())
        }
        None => {
            "a new one, so all logins and access keys become invalid; use --secret-file to keep the old one"
                .to_owned()
        }
    }
}

/// Explains how to get back to the old cluster's number of replicas. Returns `None` if the old cluster also
/// had one replica, or if the restore is read-only.
fn replicas(plan: &RestorePlan) -> Option<String> {
    let old = plan.contents.replicas;
    let way = if is_packaged(plan) {
        format!("when the other hosts have joined, run `eggsctl shard set-replicas {old}`")
    } else {
        "`eggsctl up` runs a restored cluster as one host, without --replicas".to_owned()
    };
    (old > 1 && !plan.is_read_only).then(|| format!("1 (the old cluster had {old}); {way}"))
}

/// Returns whether the packaged services will run the cluster, rather than `eggsctl up`.
fn is_packaged(plan: &RestorePlan) -> bool {
    plan.data == Path::new(PACKAGED_DATA) && plan.contents.is_closed && !plan.is_read_only
}

fn changes(plan: &RestorePlan) -> Vec<String> {
    let disks = (!plan.disks.is_empty()).then(|| count(plan.disks.len() as u64, "disk", "disks"));
    let taken = disks.into_iter().chain(plan.buckets.iter().cloned()).collect::<Vec<_>>().join(" and ");
    let mut changes = vec![if plan.is_read_only {
        format!("use {taken} read-only; files that the old cluster erases from now on become unreadable")
    } else {
        format!("take over {taken}, which the old cluster can never use again; for a trial, use --read-only")
    }];
    if !plan.old_stores.is_empty() {
        let stores = plan.old_stores.iter().map(|store| store.display().to_string()).collect::<Vec<_>>();
        changes.push(format!("move {} into a folder {} in the same location", stores.join(", "), plan.aside));
    }
    changes.push(format!("write the metadata of a new cluster with one host into {}", plan.data.display()));
    changes
}

/// Returns the commands to run after the restore, each with its purpose.
fn commands(plan: &RestorePlan, cloud: &eggs_cloud::Settings) -> Vec<(String, &'static str)> {
    let command = |words: &str| format!("eggsctl {words}");
    if plan.is_read_only {
        return trial(plan, cloud);
    }
    let mut commands = vec![start(plan, cloud)];
    commands.push((command("verify -r / --history"), "read all files, and list the damaged ones"));
    if let Some(instant) = plan.complete_at.filter(|_| plan.unreadable.files > 0) {
        let back = command(&format!("sync --at {} --delete eggs:/ eggs:/", times::rfc3339(instant)));
        commands.push((
            back,
            "roll back to the last time for which the bucket is complete, if the disks are permanently lost",
        ));
    }
    if plan.secret.is_none() && !plan.contents.users.is_empty() {
        commands.push((command("user renew NAME"), "print a new login for each user"));
    }
    if plan.secret.is_none() && plan.contents.access_keys > 0 {
        commands
            .push((command("s3 key ls"), "these access keys no longer work: remove each, and add a new one"));
    }
    if plan.contents.share_links > 0 {
        commands.push((command("share ls"), "revoke the links again that were revoked after the backup"));
    }
    if !plan.contents.exports.is_empty() {
        let why =
            "copy newer files back from these buckets: after `gc run`, exports delete and overwrite them";
        commands.push((command("export ls"), why));
    }
    commands.push((
        command("gc run"),
        "when all surviving disks are back online: resume garbage collection and exports, and repair the blocks of the other disks",
    ));
    if plan.missing.iter().any(|disk| !disk.is_bucket) {
        commands.extend(write_off_disk_commands(plan));
    }
    commands
}

fn trial(plan: &RestorePlan, cloud: &eggs_cloud::Settings) -> Vec<(String, &'static str)> {
    let (up, _) = start(plan, cloud);
    let data = quoted(plan.data.as_os_str().as_encoded_bytes());
    vec![
        (format!("{up} --listen {TRIAL_ADDRESS}"), "start it alongside the running cluster"),
        (
            format!("eggsctl --shuckle {TRIAL_ADDRESS} ls /"),
            "list it; get, sync, verify and mount work in the same way",
        ),
        (format!("eggsctl down --data {data}"), "stop it; then delete that directory"),
    ]
}

/// Returns the commands that write off lost disks. The commands name no disk ids, because the disks of other
/// hosts also count as missing until those hosts have joined.
fn write_off_disk_commands(plan: &RestorePlan) -> Vec<(String, &'static str)> {
    let purge = (plan.unreadable.files > 0).then_some((
        "purge --yes PATH",
        "for each lost file, once it is deleted or replaced: its disks cannot be written off until then",
    ));
    let doctor = (
        "doctor",
        "if disks are permanently lost: add new ones, and remove the old ones with the commands that this prints",
    );
    let restripe = (!plan.buckets.is_empty()).then_some((
        "restripe --wait /",
        "only after those disks are removed: move the files from the bucket to the new disks",
    ));
    let steps = purge.into_iter().chain([doctor]).chain(restripe);
    steps.map(|(words, purpose)| (format!("eggsctl {words}"), purpose)).collect()
}

fn start(plan: &RestorePlan, cloud: &eggs_cloud::Settings) -> (String, &'static str) {
    let word = |path: &Path| quoted(path.as_os_str().as_encoded_bytes());
    let buckets = plan.buckets.iter().map(|bucket| format!(" --disk {}", quoted(format!("{bucket}:CLOUD"))));
    let buckets = buckets.collect::<String>();
    if is_packaged(plan) {
        let class =
            |class: u8| if class == CLASS_FLASH { String::new() } else { format!(":{}", typed_class(class)) };
        let disks = plan
            .disks
            .iter()
            .map(|disk| format!(" --disk {}{}", word(&disk.path), class(disk.storage_class)));
        let layout = if eggs_setup::runs_in_one_process() { " --one-process" } else { "" };
        let init = format!("eggsctl host init{layout}{}{buckets}", disks.collect::<String>());
        return (
            init,
            "as root, with a --disk for each new disk: start its services here; then add other hosts with `eggsctl host join`",
        );
    }
    let flags = if plan.buckets.is_empty() || *cloud == eggs_cloud::Settings::default() {
        String::new()
    } else {
        format!(" {}", cloud.to_flags().join(" "))
    };
    let up = format!("eggsctl up --data {} -d{buckets}{flags}", word(&plan.data));
    (up, "start the cluster; add its --listen and --s3 if it had them, and a --disk for each new disk")
}

/// Formats a storage class in the syntax of `--disk`.
fn typed_class(class: u8) -> String {
    let name = class_name(class.into());
    name.strip_prefix("CLASS").unwrap_or(&name).to_owned()
}
