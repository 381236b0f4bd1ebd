//! Draining and removing hosts and disks. Each action can be previewed, and its effect is computed by
//! applying it to a copy of the cluster map.

use axum::Json;
use axum::routing::{get, post};
use eggs_proto::access::Role;
use eggs_proto::pb::{BlockServiceInfo, ClusterMapReply, Policies};
use eggs_proto::{BlockServiceId, flags, policy};
use eggs_report::{FlagChange, LeftOnHost, disks, drain_host};
use eggs_rules::hardware::DiskPool;
use eggs_shuckle_core::away::{host, place};
use eggs_shuckle_core::repairs::{Emptying, bytes, count, emptying};
use eggs_shuckle_core::safety::Safety;
use eggs_trees::policy::shortages;
use serde::{Deserialize, Serialize};

use super::answer::unreadable;
use super::{DONE, DoneResponse, JsonBody, Params, Routes};
use crate::caller::DashboardCaller;
use crate::error::{ApiErrorCode, Result};

pub(super) fn routes() -> Routes {
    Routes::new().route("/actions", post(act)).route("/actions/effect", get(preview))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verb {
    DrainHost,
    UndrainHost,
    DrainDisk,
    UndrainDisk,
    RemoveDisk,
    ForgetDisk,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterAction {
    pub action: Verb,
    /// The name of a host, or the id of a disk.
    pub target: String,
}

#[derive(Deserialize)]
struct ActionRequest {
    #[serde(flatten)]
    action: ClusterAction,
    /// The warning that the caller has accepted. The acceptance does not cover a different warning that has
    /// appeared since.
    accepted_warning: Option<String>,
}

#[derive(Debug, Default, Serialize)]
struct ActionPreview {
    title: String,
    effects: Vec<String>,
    warning: Option<String>,
    refusal: Option<String>,
    bytes_to_move: u64,
    command: String,
}

impl Verb {
    /// Returns the flags that the action sets and clears on a disk.
    fn flags(self) -> (u32, u32) {
        match self {
            Verb::DrainHost => (flags::NO_WRITE, 0),
            Verb::UndrainHost => (0, flags::NO_WRITE),
            Verb::DrainDisk => (flags::DECOMMISSIONED, 0),
            Verb::UndrainDisk => (0, flags::DECOMMISSIONED | flags::NO_READ),
            Verb::RemoveDisk => (flags::DECOMMISSIONED | flags::NO_READ, 0),
            Verb::ForgetDisk => (0, 0),
        }
    }
}

async fn preview(
    caller: DashboardCaller,
    Params(action): Params<ClusterAction>,
) -> Result<Json<ActionPreview>> {
    caller.who.need(Role::Reader, "viewing the cluster")?;
    Ok(Json(compute_preview(&caller, &action).await?.0))
}

async fn act(
    caller: DashboardCaller,
    JsonBody(ActionRequest { action, accepted_warning }): JsonBody<ActionRequest>,
) -> Result<Json<DoneResponse>> {
    caller.who.need(Role::Admin, "changing the cluster")?;
    let (effect, map) = compute_preview(&caller, &action).await?;
    let client = &caller.client;
    if let Some(why) =
        effect.refusal.or(effect.warning.filter(|warning| Some(warning) != accepted_warning.as_ref()))
    {
        return Err(ApiErrorCode::Refused.with(why));
    }
    let (set, clear) = action.action.flags();
    match action.action {
        Verb::DrainHost | Verb::UndrainHost => drop(drain_host(client, &action.target, set == 0).await?),
        Verb::ForgetDisk => client.forget_block_services(&[disk(&map, &action.target)?.id]).await?,
        _ => client.set_flags(&[disk(&map, &action.target)?.id], set, clear).await?,
    }
    Ok(DONE)
}

async fn compute_preview(
    caller: &DashboardCaller,
    action: &ClusterAction,
) -> Result<(ActionPreview, ClusterMapReply)> {
    let map = eggs_report::heard_map(&caller.client)
        .await
        .map_err(|error| ApiErrorCode::Unavailable.with(error))?;
    let policies = eggs_report::root_policies(&caller.client, &map).await;
    Ok((effect(&map, &policies, action)?, map))
}

fn disk<'a>(map: &'a ClusterMapReply, typed: &str) -> Result<&'a BlockServiceInfo> {
    let id = disks::find(map, typed).map_err(|error| ApiErrorCode::NotFound.with(error))?;
    map.block_services.iter().find(|info| info.id == id).ok_or_else(|| ApiErrorCode::NotFound.with(typed))
}

fn effect(
    map: &ClusterMapReply,
    policies: &Policies,
    ClusterAction { action: verb, target }: &ClusterAction,
) -> Result<ActionPreview> {
    let (set, clear) = verb.flags();
    let is_of_host = matches!(verb, Verb::DrainHost | Verb::UndrainHost);
    let ids = if is_of_host {
        disks::on_host(map, target).unwrap_or_default()
    } else {
        vec![disk(map, target)?.id]
    };
    // A disk that was written off counts towards the redundancy target until it is forgotten, so predict
    // forgetting it as decommissioning it.
    let leaves = if *verb == Verb::ForgetDisk { flags::DECOMMISSIONED } else { set };
    let FlagChange { mut after, refusal, lost_protection, .. } =
        FlagChange::of(map, policies, &ids, leaves, clear);
    let mut effect = if is_of_host {
        of_host(&mut after, target, *verb == Verb::DrainHost)?
    } else {
        of_disk(map, &after, disk(map, target)?, *verb)
    };
    if matches!(verb, Verb::DrainDisk | Verb::RemoveDisk) {
        let disk = disk(map, target)?;
        if !has_room(&after, policies, disk) {
            // The warning mentions no size, because its text must stay the same until the caller has accepted
            // it.
            effect.warn("The other disks have too little free space for its blocks.");
        }
        if let Some(words) = eggs_report::stranded_files(&after, disk) {
            effect.warn(&words);
        }
    }
    effect.refusal = effect.refusal.or(refusal);
    match (*verb, lost_protection) {
        (Verb::DrainDisk | Verb::DrainHost | Verb::ForgetDisk, Some(words)) => effect.warn(&words),
        // List the loss of protection as an effect and not as a warning, because the disk is already lost, or
        // its removal has a warning of its own.
        (Verb::RemoveDisk, Some(words)) => effect.effects.push(words),
        _ => {}
    }
    let known = shortages(policies, &map.block_services).iter().map(ToString::to_string).collect::<Vec<_>>();
    for shortage in shortages(policies, &after.block_services) {
        if set == 0 || known.contains(&shortage.to_string()) {
            continue;
        }
        if shortage.prevents_writes {
            effect.warn(&format!("Too few disks would be left: {shortage}."));
        } else {
            effect.effects.push(format!("Afterwards: {shortage}."));
        }
    }
    Ok(effect)
}

fn writable(map: &ClusterMapReply, pool: DiskPool) -> impl Iterator<Item = &BlockServiceInfo> {
    let disks = map.block_services.iter().filter(move |info| pool.has(info.storage_class));
    disks.filter(|info| flags::writable(info.flags) && !info.read_only)
}

/// Returns whether the disks that may take the blocks of `disk` have enough free space for them.
fn has_room(after: &ClusterMapReply, policies: &Policies, disk: &BlockServiceInfo) -> bool {
    let class = disk.storage_class;
    let pool = policy::fitting(policies)
        .map_or(DiskPool::Class(class), |fitting| DiskPool::of(fitting.fit(), class));
    writable(after, pool).map(|info| info.available_bytes).fold(0, u64::saturating_add) >= disk.used_bytes
}

impl ActionPreview {
    fn warn(&mut self, words: &str) {
        self.warning =
            Some(self.warning.take().map_or_else(|| words.to_owned(), |first| format!("{first} {words}")));
    }
}

fn of_host(after: &mut ClusterMapReply, host: &str, drains: bool) -> Result<ActionPreview> {
    let mut stores = after.stores.iter_mut().filter(|store| store.host == host).peekable();
    if stores.peek().is_none() {
        return Err(ApiErrorCode::NotFound.with(format_args!("there is no host {host} with metadata")));
    }
    stores.for_each(|store| store.draining = drains);
    let command = format!("eggsctl drain {}", eggs_trees::path::quoted(host));
    if !drains {
        let effects =
            vec![format!("{host} receives metadata replicas again, and its disks accept new blocks.")];
        let title = format!("Put {host} back into use");
        return Ok(ActionPreview {
            title,
            effects,
            command: command + " --undo",
            ..ActionPreview::default()
        });
    }
    let left = LeftOnHost::of(after, host);
    let own = after.block_services.iter().filter(|info| disks::is_on(info, host));
    let used = own.fold(0, |sum: u64, info| sum.saturating_add(info.used_bytes));
    let replicas = |number: u32| count(number.into(), "replica", "replicas");
    let effects = vec![
        format!(
            "Other hosts take over its {} of metadata. Files stay available meanwhile.",
            replicas(left.replicas)
        ),
        format!("Its disks accept no new blocks. They keep their {} until you drain them, too.", bytes(used)),
    ];
    let mut effect =
        ActionPreview { title: format!("Drain {host}"), effects, command, ..ActionPreview::default() };
    if left.stuck > 0 {
        effect.warn(&format!(
            "No other host can take over {}, so the drain waits until you add a host.",
            replicas(left.stuck)
        ));
    }
    Ok(effect)
}

fn of_disk(
    map: &ClusterMapReply,
    after: &ClusterMapReply,
    disk: &BlockServiceInfo,
    verb: Verb,
) -> ActionPreview {
    let id = BlockServiceId(disk.id);
    let name = place(disk);
    let used = bytes(disk.used_bytes);
    let mut effect = ActionPreview::default();
    (effect.title, effect.command, effect.effects) = match verb {
        Verb::DrainDisk => (
            format!("Drain {name}"),
            format!("eggsctl disk drain {id}"),
            vec![
                format!("The disk accepts no new blocks, and janitors move its {used} to other disks."),
                "Its blocks stay readable meanwhile. The disk can be taken out once it is empty.".to_owned(),
            ],
        ),
        Verb::RemoveDisk => (
            format!("Replace {name}"),
            format!("eggsctl disk remove {id}"),
            vec![
                format!("The cluster removes this disk, and rebuilds its {used} from other disks."),
                format!("Until that is done, you can lose: {}.", Safety::of(after)),
                format!(
                    "Then mount a new disk at {}, and run `eggsctl disk replace {id}` on that host. To use another directory, run `eggsctl disk add`.",
                    host(disk)
                ),
            ],
        ),
        Verb::ForgetDisk => (
            format!("Forget {name}"),
            format!("eggsctl disk forget {id}"),
            vec!["The disk disappears from all lists. No file needs it.".to_owned()],
        ),
        _ => (
            format!("Put {name} back into use"),
            format!("eggsctl disk drain --undo {id}"),
            vec!["The disk accepts new blocks again. Blocks that were moved stay where they are.".to_owned()],
        ),
    };
    if matches!(verb, Verb::DrainDisk | Verb::RemoveDisk) {
        effect.bytes_to_move = disk.used_bytes;
    }
    if verb == Verb::RemoveDisk {
        if disks::check_removal(map, &[disk.id]).is_err() {
            effect.command = format!("eggsctl disk remove --yes {id}");
        }
        let missing = unreadable(map).filter(|other| other.id != disk.id && !flags::is_bucket(other.flags));
        if let missing @ 1.. = missing.count() as u64 {
            let others = count(missing, "other disk is", "other disks are");
            effect
                .warn(&format!("{others} missing. Files with too many blocks on these disks would be lost."));
        }
        if flags::readable(disk.flags) {
            effect.warn(
                "The disk still works. Draining it is safer, because files keep their redundancy meanwhile.",
            );
        }
    }
    effect.refusal = refusal(map, disk, verb).map(str::to_owned);
    effect
}

fn refusal(map: &ClusterMapReply, disk: &BlockServiceInfo, verb: Verb) -> Option<&'static str> {
    let is_empty =
        || emptying(map).iter().any(|(info, state)| info.id == disk.id && *state == Emptying::Empty);
    match verb {
        Verb::RemoveDisk if flags::is_bucket(disk.flags) => {
            Some("Some files may exist only in this bucket. Drain it instead.")
        }
        Verb::ForgetDisk if !is_empty() => Some("The disk is not empty. Drain or remove it first."),
        Verb::ForgetDisk if disk.flags & (flags::STALE | flags::LOST) == 0 => {
            Some("The disk is still up. It can be forgotten once it has been taken out.")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::pb;
    use eggs_proto::policy::defaults;
    use eggs_report_fixture::map;
    use eggs_rules::hardware::Hardware;

    use super::*;

    fn of(map: &ClusterMapReply, action: Verb, target: &str) -> ActionPreview {
        effect(map, &defaults(), &ClusterAction { action, target: target.to_owned() }).unwrap()
    }

    #[test]
    fn risky_actions_warn_and_impossible_ones_are_refused() {
        let mut map = map();
        map.block_services[1].id = 1;
        let id = BlockServiceId(map.block_services[0].id).to_string();
        assert!(of(&map, Verb::RemoveDisk, &id).warning.unwrap().contains("still works"));
        assert!(of(&map, Verb::ForgetDisk, &id).refusal.unwrap().contains("not empty"));
        assert_eq!(of(&map, Verb::UndrainDisk, &id).warning, None);
        assert!(
            of(&map, Verb::DrainHost, "b")
                .warning
                .unwrap()
                .contains("No other host can take over 258 replicas")
        );
        for action in [Verb::DrainHost, Verb::DrainDisk] {
            let refused = effect(&map, &defaults(), &ClusterAction { action, target: "nowhere".to_owned() });
            assert_eq!(refused.unwrap_err().code, ApiErrorCode::NotFound);
        }
    }

    /// The warning for draining one of `drives` equal drives that hold spans of the `stored` shape.
    fn drain_warning(drives: u64, stored: Option<pb::Shape>) -> Option<String> {
        let disk = |id| BlockServiceInfo {
            id,
            storage_class: 3,
            failure_domain: format!("d{id}"),
            capacity_bytes: 1 << 40,
            available_bytes: 1 << 40,
            blocks: 1,
            ..Default::default()
        };
        let shapes = vec![pb::ShapeCount { shape: stored, spans: 1, files: 1 }];
        let counts = Some(pb::SpanCounts { shapes, ..Default::default() });
        let block_services = (1..=drives).map(disk).collect::<Vec<_>>();
        let map = ClusterMapReply {
            layouts: Some(Hardware::new(&block_services, None).layouts()),
            spans: Some(pb::ClusterSpans { counts, ..Default::default() }),
            block_services,
            ..map()
        };
        let action = ClusterAction { action: Verb::DrainDisk, target: BlockServiceId(1).to_string() };
        effect(&map, &policy::of_root(&map), &action).unwrap().warning
    }

    #[test]
    fn drain_warns_if_automatic_layouts_lose_parity_or_fixed_ones_cannot_move() {
        assert_eq!(drain_warning(6, None), None);
        assert_eq!(drain_warning(4, None).unwrap(), "Afterwards, files survive the loss of only 1 drive.");
        assert_eq!(drain_warning(3, None), None);
        assert_eq!(drain_warning(2, None).unwrap(), "Afterwards, files have only one copy.");
        let exact = pb::Shape { data: 4, parity: 2, storage_class: 3, ..Default::default() };
        assert_eq!(drain_warning(7, Some(exact.clone())), None);
        assert!(drain_warning(6, Some(exact)).unwrap().contains("4+2 cannot be moved off"));
    }

    #[test]
    fn removing_working_disk_while_another_is_missing_gives_both_warnings() {
        let mut map = map();
        let id = BlockServiceId(map.block_services[0].id).to_string();
        for flags in [flags::STALE, flags::LOST | flags::DECOMMISSIONED] {
            map.block_services[1].id = 1;
            map.block_services[1].flags = flags;
            let warning = of(&map, Verb::RemoveDisk, &id).warning.unwrap();
            assert!(warning.contains("would be lost") && warning.contains("still works"), "{warning}");
        }
    }
}
