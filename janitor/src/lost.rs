//! Writes off disks that have been offline for too long, unless there are too many of them (JA-4).

use std::sync::Arc;
use std::time::{Duration, Instant};

use eggs_janitor_core::lost::{Limits, Watch, count_hosts, silent};
use eggs_janitor_core::{Disks, Presence, gate};
use eggs_proto::pb::registry_request::Op;
use eggs_proto::text::count;
use eggs_proto::{BlockServiceId, Time, flags, pb};
use eggs_rules::doubt::DestructiveWork;

use crate::context::JanitorContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &JanitorContext) {
    let mut watch = Watch::default();
    let limits = context.settings.limits();
    let began = Instant::now();
    loop {
        context.until_it_works().await;
        // An old map is worse than none. After a long gap between maps, the disks' offline timers start over.
        if let Some(map) = current_map(context).await {
            let now = Time(u64::try_from(began.elapsed().as_nanos()).unwrap_or(u64::MAX));
            let disks = Disks::of(&map);
            let empty = context.empty();
            let gone = |id: BlockServiceId| disks.presence(id) == Presence::Gone && !empty.contains(&id);
            let given_up = disks.to_be_emptied().filter(|&id| gone(id)).collect();
            let verdict = gate::write_offs(&mut watch, &map, &given_up, &in_force(limits, &map), now);
            if !verdict.give_up.is_empty() {
                write_off(context, &map, &verdict.give_up).await;
            }
            *context.board.outlooks.lock() = verdict.outlooks;
            match verdict.too_many.len() {
                0 => context.board.repair_on_the_whole(context.now(), |task| task.state.clear()),
                many => {
                    let state = too_many(many, given_up.len(), &unasked(&limits, &disks));
                    context.board.repair_on_the_whole(context.now(), |task| task.state = state);
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the limits in force. After a restore, disks are offline until operators bring them back, so none
/// is written off before an admin has reviewed the restore (RG-39).
fn in_force(limits: Limits, map: &pb::ClusterMapReply) -> Limits {
    Limits { after: limits.after.filter(|_| !DestructiveWork::WriteOff.waits(map)), ..limits }
}

/// Describes in words how many disks may be written off automatically at the same time.
fn unasked(limits: &Limits, disks: &Disks) -> String {
    match (limits.allowed(disks.len()), limits.allowed_hosts(count_hosts(disks))) {
        (0, _) => "nothing".to_owned(),
        (disks, hosts) => {
            let disks = count(disks as u64, "disk", "disks");
            let hosts = count(hosts as u64, "whole host", "whole hosts");
            format!("{disks} or, while most disks are up, {hosts}")
        }
    }
}

/// Explains why offline disks are not written off: together with the written-off disks that are not empty
/// yet, there are too many.
fn too_many(away: usize, given_up: usize, unasked: &str) -> String {
    let disks = |number: usize| count(number as u64, "disk is", "disks are");
    let mut text = format!("{} down and may be lost", disks(away));
    if given_up > 0 {
        let before = disks(given_up);
        text.push_str(&format!(", {before} still being repaired: together"));
    } else {
        text.push(',');
    }
    text.push_str(&format!(
        " more than the janitor removes automatically ({unasked}): bring them back online, or `eggsctl disk remove` those that are lost"
    ));
    text
}

/// Returns the map, if it can be trusted. If a disk may be offline, a fresh map is requested, since the last
/// one may be old.
async fn current_map(context: &JanitorContext) -> Option<Arc<pb::ClusterMapReply>> {
    let map = context.map.get();
    let quiet = !Disks::of(&map).iter().any(|(_, disk)| silent(disk));
    let map = if quiet { map } else { Arc::new(context.registry.map(false).await.ok()?) };
    is_trustworthy(&map, context.boot).then_some(map)
}

/// Returns whether all hosts have reported to the registry, and the registry has chosen this janitor.
fn is_trustworthy(map: &pb::ClusterMapReply, boot: u64) -> bool {
    !map.listening && map.janitor.as_ref().is_some_and(|janitor| janitor.alive && janitor.boot == boot)
}

async fn write_off(context: &JanitorContext, map: &pb::ClusterMapReply, disks: &[BlockServiceId]) {
    for id in disks {
        let path = map.block_services.iter().find(|info| info.id == id.0).map_or("", |info| &info.path);
        tracing::warn!(block_service = %id, path, away_for = ?context.settings.lost_after, "writing off a lost disk: its blocks are rebuilt on other disks");
    }
    metrics::counter!("eggs_janitor_disks_given_up_total").increment(disks.len() as u64);
    let block_services = disks.iter().map(|id| id.0).collect();
    let set = pb::SetFlags { block_services, set: flags::DECOMMISSIONED, clear: 0, is_write_off: true };
    match context.registry.call(Op::SetFlags(set)).await {
        Ok(_) => {
            context.map.refresh();
            context.damage.notify_one();
        }
        Err(error) => tracing::warn!(%error, "cannot remove the lost disks yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_mentions_disks_that_were_already_written_off() {
        let some = Disks::default();
        let unasked = unasked(&Limits::default(), &some);
        assert_eq!(unasked, "2 disks or, while most disks are up, 1 whole host");
        let text = too_many(3, 0, &unasked);
        assert!(
            text.starts_with(
                "3 disks are down and may be lost, more than the janitor removes automatically (2"
            ),
            "{text}"
        );
        let text = too_many(2, 4, &unasked);
        assert!(
            text.starts_with(
                "2 disks are down and may be lost, 4 disks are still being repaired: together \
                 more than the janitor removes automatically (2 disks"
            ),
            "{text}"
        );
        assert!(too_many(1, 2, &unasked).starts_with("1 disk is down"));
    }

    /// RG-39.
    #[test]
    fn no_write_off_after_a_restore_until_it_is_reviewed() {
        let after = |unreviewed| {
            let backup_settings = Some(pb::BackupSettings { restores: 1, unreviewed, ..Default::default() });
            in_force(Limits::default(), &pb::ClusterMapReply { backup_settings, ..Default::default() }).after
        };
        assert_eq!(after(Some(pb::UnreviewedRestore::default())), None);
        assert_eq!(after(None), Limits::default().after);
    }

    #[test]
    fn map_is_trusted_only_by_chosen_janitor_after_all_hosts_reported() {
        let janitor = pb::JanitorInfo { boot: 7, alive: true, ..Default::default() };
        let map = pb::ClusterMapReply { janitor: Some(janitor.clone()), ..Default::default() };
        assert!(is_trustworthy(&map, 7));
        assert!(!is_trustworthy(&map, 8), "another one works");
        assert!(!is_trustworthy(&pb::ClusterMapReply { listening: true, ..map.clone() }, 7));
        let dead = pb::JanitorInfo { alive: false, ..janitor };
        assert!(!is_trustworthy(&pb::ClusterMapReply { janitor: Some(dead), ..map }, 7));
    }
}
