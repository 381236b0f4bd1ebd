//! Findings about quotas that are nearly full, and about files without parity.
//!
//! Any writer can cause these, so they are only notes: the cluster stays healthy, and `doctor` exits with 0.

use eggs_proto::pb;
use eggs_proto::text::count;

use super::{Finding, Severity};
use crate::Kind;
use crate::safety::shapes;

pub(super) fn find(map: &pb::ClusterMapReply) -> Vec<Finding> {
    let Some(report) = map.janitor.as_ref().and_then(|janitor| janitor.limits.as_ref()) else {
        return Vec::new();
    };
    let exact = shapes(map).filter(|(shape, _)| shape.parity == 0 && !shape.is_fitted());
    let spans = exact.map(|(_, spans)| spans).fold(0, u64::saturating_add);
    let mut found = Vec::from_iter(report.nearly_full.as_ref().map(nearly_full));
    found.extend(
        report.without_parity.as_ref().filter(|_| spans > 0).map(|paths| without_parity(spans, paths)),
    );
    found
}

fn nearly_full(paths: &pb::CountedPaths) -> Finding {
    let title = format!("{} nearly full", count(paths.count, "quota is", "quotas are"));
    let command = "eggsctl quota ls";
    let advice = format!(
        "delete files, or raise the limit with `eggsctl quota set`. If the history limit was reached, remove snapshots. `{command}` lists all quotas"
    );
    Finding::new(Kind::QuotaNearlyFull, Severity::Note, format!("{title}: {paths}"), advice)
        .with_title(title)
        .with_command(command)
}

fn without_parity(spans: u64, directories: &pb::CountedPaths) -> Finding {
    let title = "some files have no parity, and would be lost if one disk failed";
    let spans = count(spans, "span", "spans");
    let (cause, advice) = match directories.count {
        0 => (
            "no policy specifies this any more".to_owned(),
            "`eggsctl restripe /` rewrites them according to the current policies",
        ),
        _ => (
            format!("the `span` policy specifies this in {directories}"),
            "if that is not wanted, set another policy there, and run `eggsctl restripe PATH`. \
             `eggsctl quota set PATH --min-parity 1` keeps writers from choosing it again. A deleted directory counts until it is purged",
        ),
    };
    Finding::new(Kind::WithoutParity, Severity::Note, format!("{title} ({spans}): {cause}"), advice)
        .with_title(title)
}
