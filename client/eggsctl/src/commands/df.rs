//! `df`: prints space by storage class and by disk, and what uses it.

use std::time::Duration;

use clap::Args;
use eggs_client::Usage;
use eggs_proto::BlockServiceId;
use eggs_proto::Time;
use eggs_proto::pb::BlockServiceInfo;
use eggs_report::{CanStore, ClassSpace, Collection, Disk, heard_map};
use eggs_trees::{ClusterPath, DirectoryUsage, MultipartUpload, Thoroughness, Trees, times, upload_advice};
use jiff::tz::TimeZone;
use serde::Serialize;
use serde_json::json;
use tokio::time::timeout;

use crate::args::{HumanFlag, JsonFlag};
use crate::context::CommandContext;
use crate::failure::Outcome;
use crate::output::{JsonStored, count, json_time, percent, size, stored_remark, table};
use crate::own_part::OwnPart;
use crate::stderr::warn;
use crate::tables::{collection_line, disk_table, sort_disks};
use crate::terminal::Facts;

/// How long `df` waits for the totals, since it must also work when shards are down. The limit leaves time to
/// fall back to the stored totals.
const TOTALS_MAX: Duration = Duration::from_secs(6);

/// The width of the labels below the tables.
const LABEL_WIDTH: usize = 15;

/// Print the space that files and their history use, and how much more fits
///
/// On a terminal, prints a summary. --all adds the space of each storage class and disk, as output to a pipe
/// always does. The free space is how much more can be stored under the policies of /.
/// Live data is the sum of the files' sizes, and history is the space that purging it would
/// free. Neither includes redundancy. `eggsctl du --past -h -d 1` shows the sizes by directory. Unfinished
/// multipart uploads of S3 get a line of their own.
///
/// Users without a role in the cluster see their granted directories instead.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct DfArgs {
    /// No effect: sizes are always human-readable, or in bytes with --json
    #[command(flatten)]
    _human: HumanFlag,
    #[command(flatten)]
    json: JsonFlag,
    /// On a terminal, also print each storage class and disk
    #[arg(short, long)]
    all: bool,
    /// No effect: all paths share the space of the cluster
    #[arg(hide = true)]
    _paths: Vec<std::ffi::OsString>,
}

#[derive(Debug, Serialize)]
struct JsonDf {
    can_store: Option<CanStore>,
    classes: Vec<ClassSpace>,
    disks: Vec<Disk>,
    /// The status of the garbage collection of deleted files.
    collection: Collection,
    /// The totals of files, directories and bytes. Omitted if the shards have not answered in time.
    #[serde(skip_serializing_if = "Option::is_none")]
    totals: Option<JsonTotals>,
    /// The unfinished multipart uploads. Their parts are also included in `totals`.
    #[serde(skip_serializing_if = "Option::is_none")]
    multipart_uploads: Option<JsonUploads>,
}

#[derive(Debug, Serialize)]
struct JsonUploads {
    count: usize,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct JsonTotals {
    files: u64,
    directories: u64,
    bytes: u64,
    past_files: u64,
    past_bytes: u64,
    snapshot_bytes: u64,
    past_freed_by: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    past_estimated: bool,
    #[serde(flatten)]
    stored: Option<JsonStored>,
}

impl JsonTotals {
    fn of(root: DirectoryUsage) -> JsonTotals {
        let Usage { files, directories, bytes, past_files, past_bytes, snapshot_bytes, .. } = root.usage;
        let past_freed_by = root.freed_by.and_then(json_time);
        let stored = JsonStored::of(&root.usage);
        JsonTotals {
            files,
            directories,
            bytes,
            past_files,
            past_bytes,
            snapshot_bytes,
            past_freed_by,
            past_estimated: root.usage.is_history_estimated,
            stored,
        }
    }
}

impl DfArgs {
    pub async fn run(self, context: &CommandContext) -> Outcome {
        let client = context.client().await?;
        if client.is_limited() {
            let own = OwnPart::read(context, client).await?;
            return if self.json.json {
                context.out.json(&json!({ "directories": own.json() }))
            } else {
                context.out.line(own.text())
            };
        }
        let mut map = heard_map(client).await?;
        let collection = Collection::of(&map);
        let can_store = CanStore::of(&map);
        sort_disks(&mut map);
        let classes = ClassSpace::all(&map.block_services);
        let out = &context.out;
        let trees = context.trees().await?;
        let (root, uploads) = read_contents(&trees).await.unzip();
        let uploads = uploads.unwrap_or_default();
        let upload_bytes = uploads.iter().map(|upload| upload.bytes).sum();
        if let Some(remark) = root.and_then(|root| stored_remark(&root.usage)) {
            warn(&remark);
        }
        if root.is_none() {
            warn("the file totals are omitted: a shard does not respond, or they are still being counted");
        }
        if self.json.json {
            out.json(&JsonDf {
                can_store,
                classes,
                disks: Disk::all(&map),
                collection,
                totals: root.map(JsonTotals::of),
                multipart_uploads: root.map(|_| JsonUploads { count: uploads.len(), bytes: upload_bytes }),
            })
        } else if map.block_services.is_empty() {
            out.line("no disks have registered yet")
        } else if out.is_terminal() && !self.all {
            let mut facts = Facts::default();
            if let Some(DirectoryUsage { usage, freed_by, .. }) = root {
                facts.add("used", live_line(&usage, &uploads));
                facts.add("history", history_line(&usage, freed_by, client.now()));
            }
            uploads_line(&uploads).iter().for_each(|line| facts.add("uploads", line));
            can_store.iter().for_each(|room| facts.add("free", &room.text));
            eggs_report::redundancy(&map).iter().for_each(|line| facts.add("redundancy", line));
            eggs_report::offered_redundancy(&map).iter().for_each(|line| facts.add("possible", line));
            facts.add(
                "more",
                "`eggsctl df --all` lists the disks, and `eggsctl du --past -h -d 1` the directories",
            );
            out.facts(&facts)
        } else {
            out.line(class_table(&classes))?;
            out.line("")?;
            out.line(disk_table(&map.block_services))?;
            block_limit_line(&map.block_services).map_or(Ok(()), |line| out.line(line))?;
            out.line("")?;
            let lines = [
                ("redundancy:", eggs_report::redundancy(&map)),
                ("possible:", eggs_report::offered_redundancy(&map)),
                ("can store:", can_store.map(|room| room.text)),
                ("live data:", root.map(|root| live_line(&root.usage, &uploads))),
                ("history:", root.map(|root| history_line(&root.usage, root.freed_by, client.now()))),
                ("uploads:", uploads_line(&uploads)),
                ("deleted files:", Some(collection_line(&collection))),
            ];
            let mut lines = lines.into_iter().filter_map(|(label, line)| Some((label, line?)));
            lines.try_for_each(|(label, line)| {
                out.prose(LABEL_WIDTH, format_args!("{label:LABEL_WIDTH$}{line}"))
            })
        }
    }
}

/// Describes the current files, without the parts of unfinished uploads.
fn live_line(usage: &Usage, uploads: &[MultipartUpload]) -> String {
    let bytes = usage.bytes.saturating_sub(uploads.iter().map(|upload| upload.bytes).sum());
    let files = usage.files.saturating_sub(uploads.iter().map(|upload| upload.parts).sum());
    format!("{} in {}", size(bytes), count(files, "file", "files"))
}

fn uploads_line(uploads: &[MultipartUpload]) -> Option<String> {
    let advice = upload_advice(&ClusterPath::root(), uploads);
    (!uploads.is_empty()).then(|| format!("{}; to {}", advice.cause, advice.advice))
}

/// Returns the totals of the root and the unfinished multipart uploads, or `None` if the shards do not reply.
async fn read_contents(trees: &Trees) -> Option<(DirectoryUsage, Vec<MultipartUpload>)> {
    let path = ClusterPath::root();
    let (mut root, census) = timeout(TOTALS_MAX, trees.estimated_usage(&path)).await.ok()?.ok()?;
    if root.usage.is_stored {
        return Some((root, Vec::new()));
    }
    let (history, uploads) = tokio::join!(
        trees.history_space(&census, root.inode, root.usage, Thoroughness::Quick),
        timeout(TOTALS_MAX, trees.multipart_uploads(&path, Thoroughness::Quick)),
    );
    root.usage = history.unwrap_or_default().applied_to(root.inode, root.usage);
    Some((root, uploads.ok().and_then(Result::ok).unwrap_or_default()))
}

fn history_line(usage: &Usage, freed_by: Option<Time>, now: Time) -> String {
    if usage.past_files == 0 {
        return "nothing".to_owned();
    }
    let files = count(usage.past_files, "deleted file or old version", "deleted files and old versions");
    let snapshots = match usage.snapshot_bytes {
        0 => String::new(),
        bytes => format!(", {} of it kept by snapshots or locks", size(bytes)),
    };
    let when = match freed_by {
        None => "the policy of / keeps it forever".to_owned(),
        Some(at) if at > now => {
            format!("the policy of / frees it by {}", times::local(at, &TimeZone::system()))
        }
        Some(_) => "it will be freed soon".to_owned(),
    };
    let unless =
        if freed_by.is_some() { ", unless a snapshot or a policy below keeps it longer" } else { "" };
    let about = if usage.is_history_estimated { "about " } else { "" };
    format!("{about}{} in {files}{snapshots}; {when}{unless}", size(usage.past_bytes))
}

fn class_table(classes: &[ClassSpace]) -> String {
    let rows = classes.iter().map(|class| {
        let disks = if class.disks_writable == class.disks {
            class.disks.to_string()
        } else {
            format!("{} of {}", class.disks_writable, class.disks)
        };
        // A bucket has no size.
        let unless_bucket =
            |text| if class.class == "CLOUD" && class.capacity_bytes == 0 { "-".to_owned() } else { text };
        [
            class.class.clone(),
            disks,
            unless_bucket(size(class.capacity_bytes)),
            size(class.used_bytes),
            unless_bucket(size(class.available_bytes)),
            unless_bucket(percent(class.used_bytes, class.used_bytes.saturating_add(class.available_bytes))),
            class.blocks.to_string(),
        ]
    });
    table(["CLASS", "DISKS", "CAPACITY", "USED", "AVAILABLE", "USE", "BLOCKS"], &[1, 2, 3, 4, 5, 6], rows)
}

/// Returns a line about the disk that is closest to its block limit, or `None` if no disk reports a limit.
fn block_limit_line(disks: &[BlockServiceInfo]) -> Option<String> {
    let share = |disk: &BlockServiceInfo| disk.blocks as f64 / disk.blocks_max as f64;
    let disk =
        disks.iter().filter(|disk| disk.blocks_max > 0).max_by(|a, b| share(a).total_cmp(&share(b)))?;
    let blocks = disk.blocks;
    let limit = disk.blocks_max;
    let id = BlockServiceId(disk.id);
    Some(format!("\nlimit of blocks: {blocks} of {limit} are used on {id}, the disk that is nearest to it"))
}

#[cfg(test)]
mod tests {
    use eggs_proto::flags;

    use super::*;

    fn disk(class: u32, flags: u32) -> BlockServiceInfo {
        BlockServiceInfo {
            id: 7,
            storage_class: class,
            failure_domain: "rack1".into(),
            address: "127.0.0.1:5000".into(),
            path: "/disks/00".into(),
            flags,
            capacity_bytes: 1 << 40,
            available_bytes: 3 << 38,
            used_bytes: 1 << 38,
            blocks: 12,
            blocks_max: 2048,
            last_seen: 1_000_000_000,
            ..BlockServiceInfo::default()
        }
    }

    #[test]
    fn space_is_summed_by_class() {
        let classes = ClassSpace::all(&[disk(3, 0), disk(2, 0), disk(3, flags::LOST)]);
        assert_eq!(classes.len(), 2);
        assert_eq!((classes[0].class.as_str(), classes[0].disks), ("HDD", 1));
        assert_eq!(
            (classes[1].disks, classes[1].disks_writable, classes[1].available_bytes),
            (2, 1, 3 << 38),
            "nothing can be written to a lost disk"
        );
    }

    #[test]
    fn golden_tables() {
        assert_eq!(
            class_table(&ClassSpace::all(&[disk(3, 0), disk(3, flags::LOST)])),
            "CLASS   DISKS  CAPACITY       USED  AVAILABLE   USE  BLOCKS\n\
             FLASH  1 of 2   2.0 TiB  512.0 GiB  768.0 GiB  40 %      24"
        );
        assert_eq!(
            disk_table(&[BlockServiceInfo { last_seen: 0, ..disk(3, flags::STALE) }]),
            "DISK                CLASS  DOMAIN  CAPACITY       USED  AVAILABLE  BLOCKS  STATE  PATH\n\
             0x0000000000000007  FLASH  rack1    1.0 TiB  256.0 GiB  768.0 GiB      12  down   127.0.0.1:5000 /disks/00"
                .replace("0x0000000000000007", &BlockServiceId(7).to_string())
        );
        assert!(disk_table(&[disk(3, flags::STALE)]).contains("  unreachable since 19"));
        let lost = BlockServiceInfo {
            problem: "it is not formatted: is it mounted?".into(),
            ..disk(3, flags::LOST)
        };
        let text = disk_table(&[lost]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].contains("  LOST   127.0.0.1:5000"), "{text}");
        assert_eq!(lines[2], "0x0000000000000007: it is not formatted: is it mounted?");
    }
}
