//! Findings about files that depend on a single host. They explain why no host should be stopped.

use eggs_proto::pb;

use super::Finding;
use super::janitor::WATCH;
use crate::released::is_round_owed;
use crate::{Kind, safety};

const WAIT: &str = "eggsctl status --wait";

pub(super) fn exposed(map: &pb::ClusterMapReply) -> Option<Finding> {
    let exposed = safety::exposed(map)?;
    let until = match live_janitor(map) {
        Some(_) => format!("the janitor has spread them: `{WATCH}`"),
        None => "a janitor runs and has spread them".to_owned(),
    };
    let text = format!("{exposed}. Do not stop any host until {until}");
    let advice = format!("a janitor spreads these files first, and `{WAIT}` returns when it is done");
    let finding = Finding::degraded(Kind::Exposed, text, advice).with_title(exposed);
    Some(finding.with_next("janitors spread these files over more hosts").with_command(WAIT))
}

pub(super) fn unknown(map: &pb::ClusterMapReply) -> Option<Finding> {
    if !safety::has_choice(map) {
        return None;
    }
    let text = match &map.spans {
        Some(spans) if spans.shards_unknown > 0 => {
            format!("files may depend on one host: {}", safety::uncounted(spans.shards_unknown))
        }
        None if live_janitor(map)?.tasks.iter().any(is_round_owed) => {
            "files may depend on one host, until the janitor has read and spread them".to_owned()
        }
        _ => return None,
    };
    let advice = format!("do not stop any host until `{WAIT}` has finished");
    Some(Finding::degraded(Kind::SpreadUnknown, text, advice).with_command(WAIT))
}

fn live_janitor(map: &pb::ClusterMapReply) -> Option<&pb::JanitorInfo> {
    map.janitor.as_ref().filter(|janitor| janitor.alive)
}
