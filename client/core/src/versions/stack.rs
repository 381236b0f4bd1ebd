//! Takes the entries of a key, newest first, and determines how they relate to each other as versions.

use std::collections::VecDeque;

use eggs_proto::{Time, pb};

use super::{KeyVersion, Kind, Step, VersionId, number};

/// Minimum time gap between two versions that is shown as a delete marker. Listings have times in
/// milliseconds and clients sort by them, so a shorter gap must not show a marker.
pub(super) const TICK_NS: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct Stack {
    pub has_top: bool,
    pub has_null: bool,
    pub ready: VecDeque<Step>,
    /// File copies that stand in for an older version which has not been read yet.
    pub stand_ins: Vec<KeyVersion>,
    /// When the previously pushed entry began, even if it is dropped.
    newer_since: Option<Time>,
}

/// Returns the start time of the version that `entry` stands in for, if the entry is a copy of that version.
/// Under a path that it only got later, the copy is a version of its own.
fn stands_for(entry: &pb::Entry) -> Option<Time> {
    let is_at_first_path = entry.version_since().0 == entry.life().since;
    Some(Time(entry.at_key().stands_for)).filter(|since| !since.is_unset() && is_at_first_path)
}

impl Stack {
    pub fn push(&mut self, mut version: KeyVersion) {
        version.is_latest = false;
        if version.entry.is_dropped() {
            if self.stand_ins.is_empty() {
                self.newer_since = Some(version.since());
            }
            return self.ready.push_back(Step::Passed(version));
        }
        let original = stands_for(&version.entry);
        let awaited = self.stand_ins.first().and_then(|copy| stands_for(&copy.entry));
        if awaited != original.or(Some(version.since())) {
            self.flush();
        }
        if original.is_some() {
            return self.stand_ins.push(version);
        }
        let copies = std::mem::take(&mut self.stand_ins);
        self.show(version, copies);
    }

    /// Emits the copies that stand in for an older version as versions of their own, because that original no
    /// longer exists.
    pub fn flush(&mut self) {
        for copy in std::mem::take(&mut self.stand_ins) {
            self.show(copy, Vec::new());
        }
    }

    fn show(&mut self, mut version: KeyVersion, copies: Vec<KeyVersion>) {
        let id = version.id;
        let is_hidden = id == VersionId::Null && self.has_null;
        if !is_hidden {
            self.imply_marker(copies.first().unwrap_or(&version));
            version.is_latest = !std::mem::replace(&mut self.has_top, true);
        }
        self.has_null |= id == VersionId::Null;
        self.newer_since = Some(version.since());
        self.ready.extend(copies.into_iter().map(|copy| Step::Passed(KeyVersion { id, ..copy })));
        self.ready.push_back(if is_hidden { Step::Passed(version) } else { Step::Version(version) });
    }

    /// Adds an implied delete marker if the key had no object after `version`.
    fn imply_marker(&mut self, version: &KeyVersion) {
        let entry = &version.entry;
        let end = entry.version_until().0;
        let has_gap = entry.at_key().left_gap
            && self.newer_since.is_none_or(|newer| newer.0 / TICK_NS > end / TICK_NS)
            && !entry.dropped.contains(&pb::Interval { since: end, until: end });
        if version.kind == Kind::File && !version.is_living() && (has_gap || !self.has_top) {
            let id = VersionId::Implied(number(entry));
            let is_latest = !std::mem::replace(&mut self.has_top, true);
            self.ready.push_back(Step::Version(KeyVersion {
                id,
                kind: Kind::ImpliedMarker,
                is_latest,
                ..version.clone()
            }));
        }
    }
}
