//! Findings about a suspected clock jump or restore (a [doubt](eggs_rules::doubt)). Each describes what was
//! observed, and gives the command that resolves it.

use std::collections::BTreeMap;

use eggs_proto::text::{period, utc_minute};
use eggs_proto::{BlockServiceId, Time, pb};
use eggs_rules::clock::{SETTLING, SYNCHRONIZED_GAP_MAX};
use eggs_rules::doubt::{self, Doubt, clock_jump_text};

use super::{Finding, Severity};
use crate::doubts::is_plausible;
use crate::{Kind, away};

const WAITS: &str = "expiry, garbage collection, purges and exports are suspended";
const AGES: &str = "Existing files then count as that much older for retention and expiry";

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let doubts = doubt::all(map);
    let mut found = doubts.iter().filter_map(|&doubt| of(map, doubt)).collect::<Vec<_>>();
    if !doubts.iter().any(|doubt| matches!(doubt, Doubt::ClockJump(_))) {
        found.extend(single_clock_jumps(map));
    }
    if !doubts.iter().any(|doubt| doubt.is_about_clocks()) {
        found.extend(late_locks(map));
    }
    found
}

fn late_locks(map: &pb::ClusterMapReply) -> Option<Finding> {
    let text = doubt::late_locks(map)?;
    let command = doubt::TRUST_CLOCK;
    let advice =
        format!("this clears once a time service has set the clocks. If they are right, run `{command}`");
    Some(
        Finding::new(Kind::ClockSettling, Severity::Note, format!("{text}: {advice}"), advice)
            .with_title(text)
            .with_command(command),
    )
}

/// Reports a read-only restore. This finding replaces most others, because such a cluster has no janitor and
/// cannot write to any disk.
pub(super) fn read_only(map: &pb::ClusterMapReply) -> Option<Finding> {
    let settings = map.backup_settings.as_ref().filter(|settings| settings.is_read_only)?;
    let text = format!(
        "this is a read-only restore of the backup from {}",
        utc_minute(Time(settings.superseded_until))
    );
    let advice = "when you have what you need, stop it and delete its data directory";
    Some(Finding::new(Kind::Restored, Severity::Note, text, advice))
}

fn is_possible_gap(leap_seconds: i64) -> bool {
    u64::try_from(leap_seconds).is_ok_and(|seconds| seconds <= SYNCHRONIZED_GAP_MAX.as_secs())
}

fn of(map: &pb::ClusterMapReply, doubt: Doubt) -> Option<Finding> {
    let command = doubt.command();
    let settling = period(SETTLING.as_secs());
    let finding = match doubt {
        // A daemon cannot distinguish a large forward clock jump from a long power-off, unless a time service
        // confirms its clock.
        Doubt::ClockJump(seconds) if !is_plausible(seconds) && is_possible_gap(seconds) => {
            let advice = format!(
                "if the clocks are right, run `{command}` now. {AGES}. If they are wrong, correct them. With a time service \
                 such as systemd-timesyncd, a cluster that was off needs no command"
            );
            let text = format!(
                "{doubt}, or the cluster was off for that long. It keeps its own time, so new files get old dates, and {WAITS}: {advice}"
            );
            Finding::degraded(Kind::ClockLeap, text, advice)
        }
        Doubt::ClockJump(seconds) => {
            let wait =
                if is_plausible(seconds) { format!(", or wait for {settling}") } else { String::new() };
            let advice = format!("correct the clocks. If they are right, run `{command}`{wait}. {AGES}");
            let text = format!("{doubt}, so the cluster keeps its own time, and {WAITS}: {advice}");
            Finding::degraded(Kind::ClockLeap, text, advice)
        }
        Doubt::Lead(_) => {
            let advice = format!("check the clocks, and then run `{command}`. {AGES}");
            let text = format!("{doubt}, so {WAITS}: {advice}");
            Finding::degraded(Kind::ClockAhead, text, advice)
        }
        Doubt::NewerBackup(newer) => newer_backup(map, newer),
        Doubt::Copy => {
            let text = format!(
                "{doubt}, so {WAITS}: if the original is gone or shares no disk with it, run `{command}`"
            );
            let advice = format!(
                "if this is a test copy, no action is needed. Before running `{command}`, check the paths in `eggsctl disk ls`"
            );
            Finding::new(Kind::Copy, Severity::Warning, text, advice)
        }
        Doubt::Restored(_) => unreviewed(doubt, map.backup_settings.as_ref()?.unreviewed?),
        Doubt::Gap(_) => {
            let text = format!(
                "{doubt}: during its first {settling}, no lock is released, and nothing expires or is collected"
            );
            Finding::new(
                Kind::ClockSettling,
                Severity::Note,
                text,
                format!("this clears automatically, or when you run `{command}`"),
            )
        }
        Doubt::Paused => {
            let text = format!("{doubt}: deleted files keep using space, and no file expires");
            let advice = format!("it was paused with `eggsctl gc pause`; `{command}` resumes it");
            Finding::new(Kind::CollectionPaused, Severity::Note, text, advice)
        }
        Doubt::Unknown => return None,
    };
    Some(finding.with_title(doubt.to_string()).with_command(command))
}

/// Reports that a newer backup exists. An admin who chose an older backup on purpose already knows this, so
/// that cluster stays healthy.
fn newer_backup(map: &pb::ClusterMapReply, newer: pb::NewerBackup) -> Finding {
    let doubt = Doubt::NewerBackup(newer);
    let command = doubt.command();
    let place = match map.block_services.iter().find(|disk| disk.id == newer.block_service) {
        Some(disk) => format!("{} of {}", disk.path, away::host(disk)),
        None => format!("disk {}", BlockServiceId(newer.block_service)),
    };
    let advice = format!(
        "to get them back, stop all hosts and run `eggsctl restore`; to discard them, run `{command}`"
    );
    let text = format!("{doubt} (on {place}), so {WAITS}: {advice}");
    let unexpected = map.backup_settings.as_ref().and_then(pb::BackupSettings::unexpected_newer);
    Finding::degraded(Kind::NewerBackup, text, advice).degrading_only_if(unexpected.is_some())
}

fn unreviewed(doubt: Doubt, restore: pb::UnreviewedRestore) -> Finding {
    let command = doubt.command();
    let text = format!("{doubt}: until you run `{command}`, {WAITS}, and no missing disk is written off");
    let mut advice = "bring all remaining disks back online, and check the files. Users, logins, keys, grants and share links that were revoked after the backup are valid again: see `eggsctl user ls` and `eggsctl share ls`"
        .to_owned();
    if !restore.has_old_secret {
        advice.push_str(
            ". The cluster has a new secret: `eggsctl user renew NAME` prints a new login, and access keys must be added again",
        );
    }
    advice.push_str(&format!(". Then run `{command}`"));
    Finding::new(Kind::Restored, Severity::Warning, text, advice)
}

/// Reports clock jumps on individual hosts. The other hosts vouch for the cluster's time, so no work is
/// suspended.
fn single_clock_jumps(map: &pb::ClusterMapReply) -> impl Iterator<Item = Finding> {
    let leapt = map.stores.iter().filter(|store| store.alive && store.clock_leap_seconds != 0);
    let by_host = leapt.map(|store| (&store.host, store.clock_leap_seconds)).collect::<BTreeMap<_, _>>();
    by_host.into_iter().map(|(host, seconds)| {
        let text = format!(
            "the clock of host {host} has jumped {}: it uses the time of the other hosts",
            clock_jump_text(seconds)
        );
        Finding::degraded(Kind::ClockLeap, text, "synchronize it, with chrony or systemd-timesyncd")
            .on_hosts([host])
    })
}
