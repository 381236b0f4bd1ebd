//! Findings about exports. An export degrades the cluster's health only if it sends no data at all.

use eggs_proto::InodeId;
use eggs_proto::pb::{self, ExportOutcome};

use super::lost_directories::undelete_advice;
use super::{Finding, Severity};
use crate::Kind;

const LIST: &str = "eggsctl export ls";

pub(super) fn behind(export: &pb::Export) -> Finding {
    let title = format!("the export of {} is behind", export.path);
    let why = export.problem_text().unwrap_or("its first copy has not finished");
    let text = format!("{title}: {why}");
    let finding = match export.outcome() {
        ExportOutcome::NoDirectory => without_directory(export),
        ExportOutcome::Foreign => {
            let advice = format!(
                "if this cluster is a test copy, remove its export with `eggsctl export rm {}`: the objects are kept",
                export.bucket
            );
            Finding::degraded(Kind::ExportBehind, text, advice).with_title(title)
        }
        // This is only a warning: a user or expiry may have emptied the directory on purpose, and any writer
        // can cause it.
        ExportOutcome::Emptied => {
            let advice = format!("no action is needed if that was intended. `{LIST}` shows all exports");
            Finding::new(Kind::ExportBehind, Severity::Warning, text, advice).with_title(title)
        }
        _ if export.has_failed() => {
            let advice = format!(
                "check that a janitor is running, can reach {} and has its credentials. `{LIST}` shows all exports",
                export.bucket
            );
            Finding::degraded(Kind::ExportBehind, text, advice)
                .with_title(title)
                .with_next("the janitor keeps trying")
        }
        ExportOutcome::Finished => {
            let advice =
                format!("rename these files, and the next round will export them. `{LIST}` lists them");
            Finding::new(Kind::ExportBehind, Severity::Note, text, advice).with_title(title)
        }
        ExportOutcome::Unspecified => {
            let advice = format!("`{LIST}` shows the time up to which each bucket is complete");
            Finding::new(Kind::ExportBehind, Severity::Note, text, advice)
        }
    };
    Finding { export: Some(export.id), ..finding.with_command(LIST) }
}

fn without_directory(export: &pb::Export) -> Finding {
    let text = format!("the exported directory {} was removed", export.path);
    let advice = format!(
        "restore it with {}. Or remove the export with `eggsctl export rm {}`; then `eggsctl export add` can export a new directory. `{LIST}` shows all exports",
        undelete_advice(InodeId(export.directory)),
        export.bucket
    );
    Finding::degraded(Kind::DirectoryLost, text, advice).with_next("the bucket is left unchanged")
}
