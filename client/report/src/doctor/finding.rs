//! A finding as `doctor` reports it.

use std::collections::BTreeSet;

use eggs_shuckle_core::Kind;
use eggs_shuckle_core::findings::{self, Severity};
use serde::Serialize;

const NAMED_MAX: usize = 6;

/// One problem or note, with what to do about it.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Finding {
    pub kind: Kind,
    /// The part of the cluster, as in "disks"; "health" for the cluster as a whole.
    pub about: &'static str,
    pub what: String,
    /// Advice on what to do. Indented lines are commands.
    pub advice: String,
    /// Whether this is only a note: the cluster works, but perhaps not as it should.
    #[serde(skip)]
    pub is_note: bool,
}

impl Finding {
    pub(super) fn of(found: findings::Finding) -> Finding {
        let is_note = found.is_note();
        Finding {
            kind: found.kind,
            about: about(found.kind),
            what: found.text,
            advice: found.advice,
            is_note,
        }
    }
}

pub fn problem(kind: Kind, text: String, advice: impl Into<String>) -> findings::Finding {
    findings::Finding::new(kind, Severity::Warning, text, advice)
}

pub fn note(kind: Kind, text: String, advice: impl Into<String>) -> findings::Finding {
    findings::Finding::new(kind, Severity::Note, text, advice)
}

fn about(kind: Kind) -> &'static str {
    use Kind::*;
    match kind {
        HostDown | HostWithoutVote | ServiceDown | DrainingHost | DrainedHost => "hosts",
        NotCreated | NoLeader | SlowTransaction | SingleReplica | RootUnreadable => "metadata",
        DisksDown | DisksLost | HostReplaced | DiskErrors | DisksReadOnly | BadBlocks => "disks",
        DataLost | NoRedundancy | DrainingDisk | DrainedDisk | TooFewDisks | ErasedBlocksKept => "disks",
        MetadataFull | NearlyFull | CollectionBehind | CollectionPaused | UnfinishedFiles => "space",
        CheckingShards | HotShard => "metadata",
        BlockLimit | QuotaNearlyFull => "space",
        WithoutParity => "disks",
        NetworkCut | NotReached => "network",
        ClockOff | ClockAhead | ClockLeap | ClockSettling => "clocks",
        Exposed | TooFewDomains => "domains",
        MixedVersions | EarlierVersion => "versions",
        ExportBehind => "exports",
        BackupLate | BackupOverdue | BackupPlaces | BackupIncomplete | DrillFailed | Restored
        | NewerBackup | FollowerStopped | Copy => "backups",
        DirectoryLost => "directories",
        Open => "access",
        NoJanitor => "janitor",
        ClosersUnknown | LoginRejected => "mounts",
        WriteFailed => "write",
        _ => "health",
    }
}

/// Joins the names, sorted and deduplicated. Names beyond `NAMED_MAX` are only counted.
pub fn named(names: impl IntoIterator<Item = impl Into<String>>) -> String {
    let names: BTreeSet<String> = names.into_iter().map(Into::into).collect();
    let more = names.len().saturating_sub(NAMED_MAX);
    let mut text = names.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    if more > 0 {
        text += &format!(" and {more} more");
    }
    text
}
