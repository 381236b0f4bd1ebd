//! Descriptions of all metrics. `docs/reference/metrics.md` is generated from this table, and `/metrics` uses
//! the descriptions as help text.
//!
//! A test compares the table with the metric names in the sources of all services, so a new metric needs a
//! line here.

/// The metrics that one kind of service exports.
#[derive(Debug)]
pub struct Section {
    pub title: &'static str,
    pub metrics: &'static [Metric],
}

#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// The unit of the value.
    pub unit: &'static str,
    pub labels: &'static [&'static str],
    pub meaning: &'static str,
}

/// The type of a metric, as in the Prometheus text format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

macro_rules! sections {
    ($($title:literal { $($kind:ident $name:literal [$($label:literal),*] $unit:literal: $meaning:literal;)* })*) => {
        /// Every metric of every service, in the order of the reference page.
        pub const SECTIONS: &[Section] = &[$(Section {
            title: $title,
            metrics: &[$(Metric {
                name: $name,
                kind: Kind::$kind,
                unit: $unit,
                labels: &[$($label),*],
                meaning: $meaning,
            },)*],
        },)*];
    };
}

sections! {
    "Every service" {
        Gauge "eggs_build_info" ["version"] "1":
            "Always 1; the label has the version of the program";
        Gauge "eggs_connections" [] "connections":
            "Open connections on the service's port";
        Counter "eggs_connections_plain_total" [] "connections":
            "Connections from other hosts that were not encrypted";
        Gauge "eggs_open" [] "1":
            "1 while this service accepts requests from anyone, 0 once it knows that the cluster is closed";
        Gauge "process_resident_memory_bytes" [] "bytes":
            "Resident memory of the process";
        Counter "process_cpu_seconds_total" [] "seconds":
            "CPU time of the process, user and system together";
        Gauge "process_open_fds" [] "files":
            "Open file descriptors";
    }
    "Metadata: eggs-shuckle, eggs-shard, eggs-crossdir" {
        Gauge "eggs_consensus_groups" ["host", "kind", "store"] "groups":
            "Groups that have a replica here";
        Gauge "eggs_consensus_groups_led" ["host", "kind", "store"] "groups":
            "Groups whose leader is here";
        Gauge "eggs_consensus_groups_asleep" ["host", "kind", "store"] "groups":
            "Groups that are idle and exchange no messages of their own";
        Counter "eggs_consensus_elections_total" ["host", "kind", "store"] "elections":
            "Leaders that groups with a replica here have elected or learned of";
        Counter "eggs_passed_on_total" ["kind", "outcome"] "requests":
            "Requests that were forwarded to the leader, because their senders cannot reach it; the outcome is ok or error";
        Gauge "eggs_consensus_clock_offset_seconds" ["host", "kind", "store"] "seconds":
            "How far this host's clock is ahead of the others'; negative: behind. Beyond 0.5 the store does not lead";
        Counter "eggs_consensus_commands_total" ["host", "kind", "store"] "commands":
            "Commands that were applied";
        Counter "eggs_consensus_turns_total" ["host", "kind", "store"] "turns":
            "Iterations of the consensus thread that applied commands; one iteration serves all groups";
        Histogram "eggs_consensus_turn_seconds" ["host", "kind", "store"] "seconds":
            "Duration of iterations that applied commands, including the sync of the log";
        Counter "eggs_consensus_fsyncs_total" ["host", "kind", "store"] "syncs":
            "Writes to the log, each with one fsync";
        Counter "eggs_consensus_log_bytes_total" ["host", "kind", "store"] "bytes":
            "Bytes written to the log";
        Gauge "eggs_consensus_proposed_bytes" ["host", "kind", "store"] "bytes":
            "Commands that were proposed and are not applied yet";
        Gauge "eggs_consensus_state_memory_bytes" ["host", "kind", "store"] "bytes":
            "Memory of cached rows, and of changes that are not written yet";
        Counter "eggs_consensus_state_repairs_total" ["host", "kind", "store"] "repairs":
            "Damaged parts of the state that were dropped, to be rebuilt from snapshots and log. Unless the power was cut, suspect the disk";
        Gauge "eggs_consensus_disk_available_bytes" ["host", "kind", "store"] "bytes":
            "Free space of the file system with this store, excluding the store's ballast";
        Gauge "eggs_consensus_disk_capacity_bytes" ["host", "kind", "store"] "bytes":
            "Size of the file system with this store";
        Counter "eggs_consensus_busy_total" ["host", "kind", "store"] "requests":
            "Requests that were refused because a queue was full; clients retry them";
        Counter "eggs_consensus_snapshots_sent_total" ["host", "kind", "store"] "snapshots":
            "Snapshots of groups sent to other stores";
        Counter "eggs_consensus_snapshot_bytes_sent_total" ["host", "kind", "store"] "bytes":
            "Bytes of snapshots sent to other stores";
        Counter "eggs_consensus_snapshots_received_total" ["host", "kind", "store"] "snapshots":
            "Snapshots of groups received from other stores";
        Counter "eggs_consensus_snapshot_bytes_received_total" ["host", "kind", "store"] "bytes":
            "Bytes of snapshots received from other stores";
        Counter "eggs_peer_messages_sent_total" ["host", "kind", "store", "peer"] "messages":
            "Raft messages sent to another store";
        Counter "eggs_peer_bytes_sent_total" ["host", "kind", "store", "peer"] "bytes":
            "Bytes of Raft messages sent to another store";
        Counter "eggs_peer_messages_received_total" ["host", "kind", "store", "peer"] "messages":
            "Raft messages received from another store";
        Counter "eggs_peer_bytes_received_total" ["host", "kind", "store", "peer"] "bytes":
            "Bytes of Raft messages received from another store";
        Counter "eggs_peer_messages_dropped_total" ["host", "kind", "store", "peer"] "messages":
            "Raft messages dropped because the other store did not read them in time; Raft resends them";
    }
    "Registry: eggs-shuckle" {
        Gauge "eggs_shuckle_leader" ["kind", "store"] "0 or 1":
            "1 for the store that leads the registry";
        Counter "eggs_shuckle_requests_total" ["op"] "requests":
            "Requests by operation";
        Counter "eggs_shuckle_map_builds_total" [] "maps":
            "Cluster maps that were built; many requests share one";
        Counter "eggs_shuckle_map_bytes_total" [] "bytes":
            "Bytes of replies to requests for the cluster map";
        Gauge "eggs_shuckle_health" [] "0, 1 or 2":
            "Health of the cluster: 0 healthy, 1 degraded, 2 unavailable";
        Gauge "eggs_shuckle_quotas_nearly_full" [] "quotas":
            "Quotas that are at least 90 % full; `eggsctl doctor` names them";
        Gauge "eggs_shuckle_findings" ["finding"] "findings":
            "Problems and notes that the cluster map shows, by their kind in `eggsctl doctor --json`";
        Gauge "eggs_shuckle_can_lose" ["what"] "hosts or disks":
            "How many hosts or disks can fail now without losing a file; absent while unknown";
        Gauge "eggs_shuckle_spans" ["spread"] "spans":
            "Spans that are spread well, crowded (several blocks in one failure domain, whose loss they survive) or exposed (they would not survive it)";
        Gauge "eggs_shuckle_shards" ["state"] "shards":
            "Shards that are alive, degraded (served, with fewer replicas or while replicas move), stale (without a leader) or missing (not created)";
        Gauge "eggs_shuckle_unchecked_replicas" [] "replicas":
            "Replicas that hosts are still checking after a start";
        Gauge "eggs_shuckle_crossdir_alive" [] "0 or 1":
            "1 while the coordinator has a leader";
        Gauge "eggs_shuckle_transactions" [] "transactions":
            "Directory operations in progress";
        Gauge "eggs_shuckle_collection_late_seconds" [] "seconds":
            "How long the collection of deleted files is overdue in the directory that has waited longest; 0 during a pause";
        Gauge "eggs_shuckle_block_services" ["state"] "disks":
            "Disks that are ok, restricted (read-only or with a flag set), failing (with errors), stale (down) or lost";
        Gauge "eggs_shuckle_lost_spans" [] "spans":
            "Spans that have lost more blocks than their parity";
        Gauge "eggs_shuckle_files_without_redundancy" [] "files":
            "Files that cannot afford to lose another block, because disks are down or lost";
        Gauge "eggs_shuckle_unreadable_files" [] "files":
            "Files that cannot be read, because disks are down or lost";
        Gauge "eggs_shuckle_reported_blocks" [] "blocks":
            "Blocks that were reported missing or corrupt, and are not repaired yet";
        Gauge "eggs_shuckle_repair_bytes" [] "bytes":
            "Blocks of disks that are being drained or were removed, and that are not on other disks yet";
        Gauge "eggs_shuckle_disks_awaiting_decision" [] "disks":
            "Disks that are down, and that the janitor will not remove by itself";
        Gauge "eggs_shuckle_janitor_alive" [] "0 or 1":
            "1 while a janitor works";
        Gauge "eggs_shuckle_backup_age_seconds" ["kind", "place"] "seconds":
            "How far the backup on a disk or in the bucket may be behind; absent until the first backup there";
        Gauge "eggs_shuckle_backup_contents_age_seconds" [] "seconds":
            "How far the copy of file contents in the bucket may be behind; absent until the first copy has finished";
        Gauge "eggs_shuckle_backup_drill_age_seconds" [] "seconds":
            "Time since the last `eggsctl backup verify`; absent before the first";
        Gauge "eggs_shuckle_mounts" ["state"] "mounts":
            "Mounts on all hosts that are alive or away (unreachable)";
        Gauge "eggs_shuckle_capacity_bytes" ["class"] "bytes":
            "Size of the disks of a storage class; a disk that is down counts only with its used space";
        Gauge "eggs_shuckle_available_bytes" ["class"] "bytes":
            "Space available for new blocks";
        Gauge "eggs_shuckle_storable_bytes" [] "bytes":
            "How much more data can be stored in large files under the policies of `/`, excluding redundancy";
        Gauge "eggs_shuckle_used_bytes" ["class"] "bytes":
            "Space used by blocks, including those on disks that are down";
        Gauge "eggs_shuckle_blocks" ["class"] "blocks":
            "Stored blocks";
        Gauge "eggs_shuckle_waiting_bytes" [] "bytes":
            "Contents of small files that wait in the metadata until the janitor moves them to blocks";
    }
    "Names and files: eggs-shard" {
        Histogram "eggs_shard_request_seconds" ["op", "outcome"] "seconds":
            "Time to answer a request, by operation; the outcome is ok or error";
        Counter "eggs_shard_listed_entries_total" [] "names":
            "Entries of directories that were listed for clients and janitors";
    }
    "Directory operations: eggs-crossdir" {
        Histogram "eggs_crossdir_request_seconds" ["op", "outcome"] "seconds":
            "Time to answer a request, by operation; the outcome is ok or error";
        Counter "eggs_crossdir_joint_steps_total" [] "steps":
            "Transaction steps that a shard answered on the shared stream";
    }
    "Disks: eggs-blockd" {
        Histogram "eggs_block_seconds" ["operation"] "seconds":
            "Time to answer a request, by operation";
        Counter "eggs_block_errors_total" ["operation", "error"] "requests":
            "Requests that were refused or failed, by reason";
        Counter "eggs_blocks_written_total" ["disk"] "blocks":
            "Blocks written";
        Counter "eggs_block_written_bytes_total" ["disk"] "bytes":
            "Bytes of blocks written";
        Counter "eggs_block_fetches_total" ["disk"] "reads":
            "Blocks read, whole or in part";
        Counter "eggs_block_read_bytes_total" ["disk"] "bytes":
            "Bytes read from blocks";
        Gauge "eggs_disk_capacity_bytes" ["disk"] "bytes":
            "Size of the disk; disks on one file system have equal shares of it";
        Gauge "eggs_disk_available_bytes" ["disk"] "bytes":
            "Space available for new blocks";
        Gauge "eggs_disk_used_bytes" ["disk"] "bytes":
            "Space used by blocks";
        Gauge "eggs_disk_dead_bytes" ["disk"] "bytes":
            "Space of erased blocks that compaction will reclaim";
        Gauge "eggs_disk_blocks" ["disk"] "blocks":
            "Stored blocks";
        Gauge "eggs_disk_segments" ["disk"] "files":
            "Segments: the files that hold the blocks";
        Gauge "eggs_disk_lost" ["disk"] "0 or 1":
            "1 while the disk is lost or failing; `eggsctl disk ls` has the reason";
        Gauge "eggs_disk_read_only" ["disk"] "0 or 1":
            "1 while the disk accepts no new blocks, for example while it is being opened";
        Counter "eggs_disk_io_errors_total" ["disk"] "errors":
            "Input/output errors";
        Gauge "eggs_disk_write_seconds" ["disk"] "seconds":
            "Median time of a recent flush, or of writing one MiB; 0 until there have been a few";
        Counter "eggs_disk_syncs_total" ["disk"] "syncs":
            "Times that segments were made durable";
        Counter "eggs_disk_sync_waiters_total" ["disk"] "writes":
            "Writes that waited for a sync of segments; more than the syncs when writes share them";
        Counter "eggs_disk_batches_total" ["disk"] "writes":
            "Batches of whole blocks that were written";
        Counter "eggs_disk_batched_blocks_total" ["disk"] "blocks":
            "Whole blocks that were written in batches";
        Counter "eggs_disk_compacted_segments_total" ["disk"] "files":
            "Segments that compaction has emptied";
        Counter "eggs_disk_compacted_bytes_total" ["disk"] "bytes":
            "Bytes that compaction has copied to empty segments";
    }
    "Repair and checks: eggs-janitor" {
        Counter "eggs_janitor_helped_blocks_total" [] "blocks":
            "Always 0. A janitor that is too slow gives up its share, and other janitors count those blocks as repaired";
        Counter "eggs_janitor_repaired_blocks_total" [] "blocks":
            "Blocks that were written again on another disk, to repair, to empty a disk, to balance or to spread";
        Counter "eggs_janitor_repaired_bytes_total" [] "bytes":
            "Bytes of blocks that were written again on another disk";
        Histogram "eggs_janitor_read_seconds" [] "seconds":
            "Time to read or rebuild a block that is written again";
        Histogram "eggs_janitor_repair_seconds" [] "seconds":
            "Time to read or rebuild a block and write it again";
        Gauge "eggs_janitor_lost_spans" [] "spans":
            "Spans assigned to this janitor that have lost more blocks than their parity can replace";
        Counter "eggs_janitor_disks_given_up_total" [] "disks":
            "Disks that the janitor removed because they were down for too long";
        Counter "eggs_janitor_bad_blocks_total" [] "blocks":
            "Missing or corrupt blocks that scrubbing has found";
        Counter "eggs_janitor_scrubbed_bytes_total" [] "bytes":
            "Bytes that scrubbing has read";
        Gauge "eggs_janitor_scrub_oldest_seconds" [] "seconds":
            "Time since the least recently scrubbed file was checked";
        Counter "eggs_janitor_erased_blocks_total" [] "blocks":
            "Orphaned blocks that were erased";
        Gauge "eggs_janitor_spans" [] "spans":
            "Spans that have blocks";
        Gauge "eggs_janitor_under_spread_spans" [] "spans":
            "Spans with several blocks in one failure domain";
        Counter "eggs_janitor_spread_blocks_total" [] "blocks":
            "Blocks that were moved to another failure domain";
        Counter "eggs_janitor_restriped_bytes_total" [] "bytes":
            "Bytes of files that were rewritten for new policies";
        Counter "eggs_janitor_moved_to_blocks_bytes_total" [] "bytes":
            "Bytes of small files that were moved from the metadata to blocks";
        Counter "eggs_janitor_copied_to_bucket_bytes_total" [] "bytes":
            "Bytes of spans that got a copy in a bucket";
        Counter "eggs_janitor_dropped_from_disks_bytes_total" [] "bytes":
            "Bytes of spans that have left the disks, and are only in a bucket now";
        Counter "eggs_janitor_bucket_failures_total" [] "tries":
            "Attempts to move a span to a bucket that failed or exceeded the daily budget";
        Counter "eggs_janitor_expired_files_total" [] "files":
            "Files and symbolic links that the expire policy has deleted";
        Counter "eggs_janitor_expired_uploads_total" [] "uploads":
            "Multipart uploads that the expire policy has aborted";
        Counter "eggs_janitor_expiry_failures_total" [] "tries":
            "Failed attempts to find or delete expired files";
        Counter "eggs_janitor_totals_inodes_total" [] "inodes":
            "Changed inodes whose totals this janitor has sent towards the root";
        Counter "eggs_janitor_exported_bytes_total" [] "bytes":
            "Bytes of files that exports have sent";
        Counter "eggs_janitor_export_failures_total" [] "rounds":
            "Rounds of exports that have failed";
        Counter "eggs_janitor_collected_entries_total" [] "names":
            "Deleted names that were removed permanently, because no policy and no snapshot keeps them any more";
        Counter "eggs_janitor_collected_bytes_total" [] "bytes":
            "Bytes of the files that were removed with these names";
    }
    "S3: eggs-s3" {
        Counter "eggs_s3_requests_total" ["operation", "status"] "requests":
            "Answered requests, by S3 operation and HTTP status";
        Histogram "eggs_s3_request_seconds" ["operation"] "seconds":
            "Time from receiving the request headers to sending the response headers";
        Counter "eggs_s3_received_bytes_total" [] "bytes":
            "Contents of objects and parts that were received";
        Counter "eggs_s3_sent_bytes_total" [] "bytes":
            "Contents of objects that were sent";
        Gauge "eggs_s3_connections" [] "connections":
            "Open connections of S3 clients";
        Gauge "eggs_s3_memory_bytes" [] "bytes":
            "How much of --memory requests have reserved";
    }
    "Caches: eggsctl cache serve" {
        Gauge "eggs_cache_peer_capacity_bytes" [] "bytes":
            "Maximum size of the data that this host caches for its peers";
        Gauge "eggs_cache_peer_used_bytes" [] "bytes":
            "Current size of the data that this host caches for its peers";
        Gauge "eggs_cache_registered" [] "0 or 1":
            "Whether the registry has answered the last heartbeat";
        Gauge "eggs_cache_peers" [] "caches":
            "Caches with this login, this one included";
        Counter "eggs_cache_peer_requests_total" [] "requests":
            "Pieces that peers have requested";
        Counter "eggs_cache_served_bytes_total" [] "bytes":
            "Bytes of files requested through the REST API";
        Counter "eggs_cache_stored_bytes_total" [] "bytes":
            "Bytes of files that the REST API has stored";
        Counter "eggs_cache_stored_files_total" [] "files":
            "Files that the REST API has stored";
    }
    "Mounts: eggsctl mount --metrics ADDRESS" {
        Counter "eggs_mount_requests_total" ["op"] "requests":
            "FUSE requests that were answered, by kind: lookup, getattr, read, write, flush and so on";
        Counter "eggs_mount_request_errors_total" ["op", "errno"] "requests":
            "Requests that were answered with an error, such as ENOENT or ETIMEDOUT";
        Histogram "eggs_mount_request_seconds" ["op"] "seconds":
            "Time from reading a request to answering it";
        Gauge "eggs_mount_waiting_requests" [] "requests":
            "Requests that wait for the cluster or a disk, counted once a second";
        Counter "eggs_mount_read_bytes_total" [] "bytes":
            "Bytes that the kernel has read, excluding reads served from the page cache";
        Counter "eggs_mount_written_bytes_total" [] "bytes":
            "Bytes that programs have written";
        Counter "eggs_mount_read_ahead_bytes_total" [] "bytes":
            "Bytes that read-ahead has fetched";
        Counter "eggs_mount_read_ahead_hit_bytes_total" [] "bytes":
            "Bytes that were served from completed or pending read-ahead";
        Counter "eggs_mount_read_ahead_denied_total" [] "reads":
            "Reads for which less was fetched ahead, because the memory for read-ahead was used up";
        Gauge "eggs_mount_staged_bytes" ["medium"] "bytes":
            "Written bytes that wait on this host until they are published, in memory or on disk";
        Counter "eggs_mount_staging_failures_total" [] "errors":
            "Reads and writes of staged bytes that failed or timed out on the disk of the cache directory";
        Histogram "eggs_mount_publication_seconds" ["outcome"] "seconds":
            "Time to store a version of a file; the outcome is published, conflict (the file was changed elsewhere first) or failed";
    }
}
