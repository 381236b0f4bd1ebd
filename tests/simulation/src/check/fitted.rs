//! Checks that, once the janitor has finished, every span that was written as fitted survives the number of
//! losses in the stored target, and the loss of a failure domain (SH-32, JA-17). The check does its own
//! counting and does not use the model.

use std::collections::{BTreeMap, BTreeSet};

use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::{flags, pb};

use super::safety::spans_on_disks;
use crate::violation::{Check, Violation};
use crate::world::World;

pub(crate) fn check(world: &World) -> Result<(), Violation> {
    let map = world.map().ok_or_else(|| Check::Fitted.violated("there is no map"))?;
    let disks = map.block_services.iter().filter(|disk| flags::writable(disk.flags));
    let domains = disks.map(|disk| (disk.id, &disk.failure_domain)).collect::<BTreeMap<_, _>>();
    let layouts = map.layouts.clone().unwrap_or_default();
    let target = layouts.targets.iter().find(|target| target.storage_class == 0);
    let target = target.ok_or_else(|| Check::Fitted.violated("the registry has no target"))?;
    let losses = layouts.losses.unwrap_or(target.losses);
    let has_three_domains = domains.values().collect::<BTreeSet<_>>().len() >= 3 && !target.ignores_domains;
    for (file, span) in spans_on_disks(world, |_| true)? {
        if span.fit() == pb::Fit::Exact && world.cluster.founder.level() < LEVEL_0_5_0 {
            continue;
        }
        let holders = span.blocks.iter().map(|block| domains.get(&block.block_service)).collect::<Vec<_>>();
        let is_fatal =
            |domain| holders.iter().filter(|&holder| holder == domain).count() > span.parity as usize;
        if span.parity < losses || has_three_domains && holders.iter().any(is_fatal) {
            let what =
                format!("a span of {file} has parity {} on {holders:?}, for {losses} losses", span.parity);
            return Err(Check::Fitted.violated(what));
        }
    }
    Ok(())
}
