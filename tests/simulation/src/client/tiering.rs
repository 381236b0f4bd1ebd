//! Moves spans between the disks and a bucket. `janitor/core` decides the steps and clients carry them out,
//! so that several clients race on the same span.

use std::time::Duration;

use eggs_client_core::span::StoredSpan;
use eggs_janitor_core::tiers::{DROPPED_BYTES_MIN, Step, full_classes, next_step};
use eggs_proto::limits::{BLOCK_BYTES_MAX, CLASS_CLOUD};
use eggs_proto::pb::shard_reply::Result as ShardAnswer;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::tiers::NEVER;
use eggs_proto::{BlockError, BlockId, InodeId, ShardError, Time, flags, pb};

use super::calls::Calls;
use super::files::{FileError, policies};
use super::janitor::expected;
use super::workload::{SMALL_BYTES_MAX, Workload};
use crate::history::Outcome;
use crate::kernel::{MILLISECOND, SECOND};

/// Values for the `cloud` and `local` settings. `None` unsets the setting.
const AGES: [Option<u64>; 6] = [Some(0), Some(0), Some(3 * SECOND), Some(30 * SECOND), Some(NEVER), None];
/// Factor applied to span sizes, because spans in the simulation are small. Spans under 8 KiB stay on the
/// disks.
const SIZE_SCALE: u32 = DROPPED_BYTES_MIN / (8 << 10);
/// Number of files that one operation moves.
const FILES: usize = 3;
/// Percentage of objects that are deleted directly from the bucket after their proof was issued, but before
/// they become a span's copy.
const DELETED_PERCENT: u32 = 10;

/// Returns `policies` with `block=CLOUD`.
pub(super) fn in_cloud(policies: &pb::Policies) -> pb::Policies {
    let rules = vec![pb::BlockRule { max_size: BLOCK_BYTES_MAX, storage_class: CLASS_CLOUD.into() }];
    pb::Policies { block: Some(pb::BlockPolicy { rules }), ..policies.clone() }
}

impl Calls {
    pub(super) fn has_bucket(&self) -> bool {
        self.map.borrow().services.values().any(|&(_, bits)| flags::is_bucket(bits) && flags::writable(bits))
    }

    pub(super) async fn swap_span(
        &self,
        file: InodeId,
        span: &pb::Span,
        change: Change,
        until: u64,
    ) -> Result<(), FileError> {
        let op = pb::SwapSpan { file: file.0, offset: span.offset, change: Some(change) };
        self.answer(file.shard(), Op::SwapSpan(op), until).await.map(drop)
    }

    /// Occasionally sleeps, so that other clients get to change the span first.
    pub(super) async fn hesitate(&self) {
        if self.port.chance(20) {
            self.port.sleep(self.port.below(1500) as u64 * MILLISECOND).await;
        }
    }

    /// Drops the span from the disks if its copy exists in the bucket. Otherwise drops the copy.
    async fn drop_from_disks(&self, file: InodeId, span: &pb::Span, until: u64) -> Result<(), FileError> {
        let object = expected(span).last().unwrap_or_default();
        let silent = || FileError::Blocks("the bucket does not answer".to_owned());
        let host = self.host_of(object.block_service).ok_or_else(silent)?;
        let change = match self.check_blocks(host, vec![object]).await.pop() {
            Some(None) => Change::DropDisks(object.block),
            Some(Some(BlockError::UnknownBlock | BlockError::Corrupt)) => Change::DropCopy(object.block),
            _ => return Err(silent()),
        };
        self.hesitate().await;
        self.swap_span(file, span, change, until).await
    }
}

impl Workload {
    pub(super) async fn one_of_tiers(&self) {
        match self.port().below(20) {
            0..2 => self.set_tiers().await,
            2..11 => self.follow_tiers().await,
            11..14 => self.put_file().await,
            14..16 => self.move_blocks().await,
            16..18 => self.compose().await,
            18 => self.purge().await,
            _ => self.read_file().await,
        }
    }

    /// Sets the tier settings of a directory. Only the root's settings move spans in this workload. Setting
    /// them on other directories must not disturb those directories' retention.
    async fn set_tiers(&self) {
        let directory = if self.port().chance(70) { InodeId::ROOT } else { self.directory() };
        let [cloud_ns, local_ns] = [(); 2].map(|()| AGES[self.port().below(AGES.len())]);
        let set = Some(pb::Tiers { cloud_ns, local_ns, spill: None });
        let unset =
            Some(pb::Tiers { cloud_ns: cloud_ns.xor(Some(0)), local_ns: local_ns.xor(Some(0)), spill: None });
        let id = self.begin(format!("tiers of {directory}: {set:?}"), Vec::new());
        let op = Op::SetTiers(pb::SetTiers { directory: directory.0, set, unset });
        self.end_tiered(id, self.calls.answer(directory.shard(), op, self.calls.patience()).await.map(drop));
    }

    /// Returns the age and the spans of a file.
    async fn to_move(&self, calls: &Calls, file: InodeId) -> Result<(Duration, Vec<pb::Span>), FileError> {
        let until = calls.patience();
        // A file that exists only because others reference its bytes has no name and cannot be opened. Treat
        // it as old.
        let attributes = calls.open(file, until).await.ok().and_then(|opened| opened.attributes);
        let age = self.port().heard().since(Time(attributes.unwrap_or_default().created_at));
        let op = pb::GetSpans { file: file.0, knows_pieces: true, ..Default::default() };
        Ok((age, calls.spans(op, until).await?.spans))
    }

    /// Applies the root's tier settings to the newest files of a shard, which other clients are likely to be
    /// using.
    async fn follow_tiers(&self) {
        let calls = self.calls.with_secret();
        let until = self.calls.patience();
        let root = calls.walk(pb::Walk { start: InodeId::ROOT.0, ..Default::default() }, until).await;
        let Ok(Ok(ShardAnswer::Walk(root))) = root else { return };
        let Some(tiers) = pb::Tiers::of(&root.policies.unwrap_or_default()).if_set() else {
            return self.set_tiers().await;
        };
        let Ok(page) = calls.files_after(self.directory().shard(), 0, 0, until).await else { return };
        for file in page.files.iter().rev().filter(|file| file.size > SMALL_BYTES_MAX as u64).take(FILES) {
            self.move_spans(&calls, InodeId(file.file), tiers).await;
        }
    }

    /// Takes the next step for each span of a file, or drops its copy.
    async fn move_spans(&self, calls: &Calls, file: InodeId, tiers: pb::Tiers) {
        let Ok((age, spans)) = self.to_move(calls, file).await else { return };
        self.common.moving.borrow_mut().push(file);
        for span in spans.iter().filter(|_| calls.has_bucket()) {
            let (full, until) = (full_classes(&calls.map.borrow().disks), self.port().now() + 20 * SECOND);
            let begin =
                |what| self.begin(format!("{what} the span at {} of {file}", span.offset), Vec::new());
            let magnified = pb::Span { size: span.size * SIZE_SCALE, ..span.clone() };
            let (id, moved) = match (next_step(&magnified, age, &tiers, &full), span.copy_block()) {
                (_, Some(object)) if self.port().chance(25) => (
                    begin("uncopy"),
                    calls.swap_span(file, span, Change::DropCopy(object.block), until).await,
                ),
                (Some(Step::Copy), _) => (begin("copy"), self.copy(calls, file, span, until).await),
                (Some(Step::DropFromDisks), _) => {
                    (begin("drop"), calls.drop_from_disks(file, span, until).await)
                }
                (None, _) => continue,
            };
            self.end_tiered(id, moved);
        }
        self.common.moving.borrow_mut().retain(|other| *other != file);
    }

    async fn copy(&self, calls: &Calls, file: InodeId, span: &pb::Span, until: u64) -> Result<(), FileError> {
        let stored =
            StoredSpan::from_wire(span.clone()).map_err(|error| FileError::Wrong(error.to_string()))?;
        let bytes = calls.read_span(stored).await.map_err(FileError::Blocks)?;
        let attributes = pb::NewAttributes::default();
        let policies = in_cloud(&policies());
        let written = calls.write_spans(file, attributes, &bytes, &policies, None, until).await?;
        let Some(written) = written else { return Ok(()) };
        if let Some(bucket) = self.common.bucket.as_ref().filter(|_| self.port().chance(DELETED_PERCENT)) {
            bucket.borrow_mut().objects.remove(&BlockId(written.eden.blocks[0].block));
        }
        calls.hesitate().await;
        let add =
            pb::AddCopy { eden: written.eden.file, cookie: written.eden.cookie, certify: written.certify };
        let added = calls.swap_span(file, span, Change::Add(add), until).await;
        if let Err(FileError::Refused(..)) = added {
            calls.abandon(&written.eden, until).await?;
        }
        added
    }

    /// Records the outcome of a tiering operation. `UnsupportedVersion` is an expected refusal, because a
    /// shard may reach the required level later than the registry.
    fn end_tiered(&self, id: u32, outcome: Result<(), FileError>) {
        match outcome {
            Err(FileError::Refused(ShardError::UnsupportedVersion, _)) => {
                self.end(id, Outcome::Refused, Vec::new());
            }
            outcome => self.end_moved(id, outcome),
        }
    }
}
