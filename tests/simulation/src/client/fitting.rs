//! The `drives` workload: spans are fitted, and janitors and clients refit them as `janitor/core` decides.

use std::collections::BTreeSet;

use bytes::Bytes;
use eggs_client_core::encode::Encoded;
use eggs_client_core::span::StoredSpan;
use eggs_client_core::write::WriteSpan;
use eggs_janitor_core::refit;
use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::pb::swap_span::Change;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb};

use super::calls::Calls;
use super::files::{FileError, Prepared};
use super::workload::Workload;
use crate::WorkloadKind;
use crate::kernel::SECOND;

/// The maximum number of attempts to write a span.
const TRIES_MAX: usize = 6;

fn wrong(error: impl ToString) -> FileError {
    FileError::Wrong(error.to_string())
}

impl Calls {
    /// Returns policies that make this workload's spans fitted, and long enough to have stripes. Writers
    /// always try 4+2 first.
    pub(super) fn fitted(&self, policies: &pb::Policies) -> pb::Policies {
        if self.port.cluster.workload != WorkloadKind::Drives || self.map.borrow().level < LEVEL_0_5_0 {
            return policies.clone();
        }
        let span =
            Some(pb::SpanPolicy { rules: vec![pb::SpanRule { max_size: 70_000, data: 4, parity: 2 }] });
        let defaults = Some(Box::new(pb::Defaults { span: span.clone(), block: None, parity_min: 0 }));
        pb::Policies {
            span,
            retention: Some(pb::Retention { defaults, ..Default::default() }),
            ..policies.clone()
        }
    }

    /// Writes a span in whichever layout its shard chooses.
    pub(super) async fn write_fitted(
        &self,
        prepared: &Prepared,
        eden: &pb::EdenReply,
        until: u64,
    ) -> Result<Vec<Bytes>, FileError> {
        let Prepared::Blocks(span, blocks, encoded) = prepared else { return Ok(Vec::new()) };
        let pb::EdenReply { file, cookie, .. } = *eden;
        let mut machine = WriteSpan::answered(blocks, eden).map_err(wrong)?;
        let mut encoded = Encoded::clone(encoded);
        for _ in 0..TRIES_MAX {
            let soon = until.min(self.port.now() + 2 * SECOND);
            match self.drive_write(InodeId(file), &mut machine, &encoded, eden, soon).await {
                Err(FileError::Blocks(_) | FileError::Refused(ShardError::NoBlockServices, _)) => {}
                written => return written,
            }
            let instead = machine.instead().ok_or_else(|| wrong("a fitted span has no other way"))?;
            encoded = instead.recode(encoded).map_err(wrong)?;
            let blocks = machine.again(&encoded, instead);
            let span = Some(pb::NewSpan { body: Some(pb::new_span::Body::Blocks(blocks.clone())), ..*span });
            let op =
                Op::ExtendEden(pb::ExtendEden { file, cookie, span, instead: true, ..Default::default() });
            machine =
                WriteSpan::answered(&blocks, &self.eden(InodeId(file), op, until).await?).map_err(wrong)?;
        }
        Err(FileError::Blocks("no layout was written".to_owned()))
    }

    pub(super) async fn refit(
        &self,
        file: InodeId,
        span: &pb::Span,
        to: pb::SpanLayout,
        until: u64,
    ) -> Result<(), FileError> {
        let stored = StoredSpan::from_wire(span.clone()).map_err(wrong)?;
        let (storage, first_block) = stored.refitted(to).map_err(wrong)?;
        let bytes = self.read_span(stored).await.map_err(FileError::Blocks)?;
        let prepared = Prepared::new(self, Ok(storage), 0, &bytes)?;
        let start = pb::StartEden { directory: file.0, span: Some(prepared.span()), ..Default::default() };
        let eden = self.eden(file, Op::StartEden(start), until).await?;
        let proofs = self.write_fitted(&prepared, &eden, until).await?;
        self.hesitate().await;
        let certify = Some(pb::CertifySpan { offset: 0, proofs });
        let blocks = Some(pb::AddCopy { eden: eden.file, cookie: eden.cookie, certify });
        self.swap_span(file, span, Change::Refit(pb::Refit { blocks, first_block: first_block.0 }), until)
            .await
    }
}

impl Workload {
    pub(super) async fn one_of_drives(&self) {
        match self.port().below(20) {
            0 => self.mkdir().await,
            1..7 => self.put_file().await,
            7..9 => self.compose().await,
            9 => self.unlink().await,
            10..12 => self.purge().await,
            12 => self.move_blocks().await,
            13..18 => self.refit_file().await,
            _ => self.read_file().await,
        }
    }

    /// Refits the spans of a random file, racing with the janitors.
    async fn refit_file(&self) {
        let calls = self.calls.with_secret();
        let until = self.port().now() + 20 * SECOND;
        calls.refresh().await;
        let Ok(Some(file)) = self.any_file(&calls, until).await else { return };
        let op = pb::GetSpans { file: file.file, knows_pieces: true, ..Default::default() };
        for span in calls.spans(op, until).await.map(|page| page.spans).unwrap_or_default() {
            let Some(to) = refit::better(&span, &calls.map.borrow().disks, &BTreeSet::new(), 0) else {
                continue;
            };
            let id = self.begin(
                format!("refit the span at {} of {:#x} to {to:?}", span.offset, file.file),
                Vec::new(),
            );
            self.end_moved(id, calls.refit(InodeId(file.file), &span, to, until).await);
        }
    }
}
