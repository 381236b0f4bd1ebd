//! Findings about files that survive less than the cluster should.

use eggs_proto::hardware::Hardware;
use eggs_proto::pb;
use eggs_proto::policy::layout_name;
use eggs_proto::text::count;

use super::janitor::WATCH;
use super::{Finding, Severity};
use crate::Kind;
use crate::safety::{self, shapes};

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let Some(layouts) = &map.layouts else { return Vec::new() };
    let hardware = Hardware::of(map);
    let found = [low_parity(map, &hardware), too_wide(map, &hardware), too_few(layouts, &hardware)];
    found.into_iter().flatten().collect()
}

fn low_parity(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    // Spans that lack only a failure domain have the finding `Exposed` while they can be spread, and that of the host while it is away.
    let is_told = |shape: &pb::Shape| {
        let is_away = !hardware.protection(shape.pool(), 0).survives_domain;
        shape.spare_drives() >= hardware.goal(shape.pool()).parity
            && (is_away || can_improve(shape, hardware))
    };
    let weak = Vec::from_iter(shapes(map).filter(|(shape, _)| hardware.is_weak(shape) && !is_told(shape)));
    let (weakest, _) = weak.iter().min_by_key(|(shape, _)| shape.spare_drives())?;
    let spans = weak.iter().map(|(_, spans)| *spans).fold(0, u64::saturating_add);
    let title = format!("{} too little redundancy", count(spans, "span has", "spans have"));
    let text = match (weakest.spare_drives(), hardware.goal(weakest.pool()).parity) {
        (spare, goal) if spare >= goal => format!("{title} to survive the loss of a host"),
        (_, goal) => format!("{title} to survive the loss of {}", count(goal.into(), "drive", "drives")),
    };
    if !weak.iter().any(|(shape, _)| can_improve(shape, hardware)) {
        let advice = "bring missing drives back, free up space, or add drives. `eggsctl disk set-losses` asks for less";
        let text = format!("{text}, and too few drives have room for more");
        return Some(Finding::degraded(Kind::LowParity, text, advice).with_title(title));
    }
    let advice = format!("the janitor adds it to finished files: `{WATCH}` shows the progress");
    let finding = Finding::degraded(Kind::LowParity, text, advice).with_title(title);
    Some(finding.with_next("janitors store these spans again").with_command(WATCH))
}

fn can_improve(shape: &pb::Shape, hardware: &Hardware) -> bool {
    hardware.stronger(shape, shape.nominal_size(), 0).is_some()
}

/// Exact layouts whose parity one drive or host can use up, although a fitted one would survive it.
fn too_wide(map: &pb::ClusterMapReply, hardware: &Hardware) -> Option<Finding> {
    let is_fragile = |shape: &pb::Shape| {
        let now = hardware.protection(shape.pool(), 0);
        shape.is_exposed() && (now.survives_domain || now.parity > 0 && shape.spare_drives() == 0)
    };
    let (shape, _) = shapes(map).find(|(shape, _)| !shape.is_fitted() && is_fragile(shape))?;
    if safety::exposed(map).is_some() {
        return None;
    }
    let part = if shape.spare_drives() == 0 { "drive" } else { "host" };
    let text = format!(
        "files in the layout {} would be lost with one {part}",
        layout_name(shape.data, shape.parity)
    );
    let command = "eggsctl restripe /";
    let advice =
        format!("add drives, or let the layout follow them: unset any policy `span`, and run `{command}`");
    Some(Finding::new(Kind::LayoutTooWide, Severity::Warning, text, advice).with_command(command))
}

fn too_few(layouts: &pb::Layouts, hardware: &Hardware) -> Option<Finding> {
    let drives = hardware.drives(hardware.default_pool());
    let losses = layouts.losses.unwrap_or(1);
    let text = match drives {
        _ if drives == 0 || drives > losses => return None,
        1 => "there is one drive, so files have one copy".to_owned(),
        _ => format!("there are {drives} drives, so files survive the loss of {}, not {losses}", drives - 1),
    };
    let advice = "add a drive: existing files then get more redundancy by themselves";
    Some(Finding::new(Kind::TooFewDrives, Severity::Note, text, advice))
}
