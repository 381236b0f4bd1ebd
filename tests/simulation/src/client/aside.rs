//! The `wide` workload: a writer stages all spans of a file, writes them in any order, and joins them to the
//! file (SH-34).
//!
//! The writer tries to join each span as soon as it is written, and again after the other spans, as a writer
//! that pauses would.

use eggs_client_core::layout::Rules;
use eggs_proto::limits::LEVEL_0_5_0;
use eggs_proto::pb::write_op::Op;
use eggs_proto::{InodeId, ShardError, pb};

use super::calls::Calls;
use super::files::{FileError, MOVED, NewFile, Prepared, Written, policies};
use crate::WorkloadKind;

const SPANS: usize = 4;

impl Calls {
    pub(super) fn uses_staged_spans(&self) -> bool {
        self.port.cluster.workload == WorkloadKind::Wide && self.map.borrow().level >= LEVEL_0_5_0
    }

    /// Works like [`Calls::write_spans`], but with staged spans. If the file is abandoned, its staged spans
    /// are left to expire, as with a killed writer.
    pub(super) async fn write_staged_spans(
        &self,
        new: &NewFile<'_>,
        until: u64,
    ) -> Result<Option<Written>, FileError> {
        let directory = new.directory;
        let rules = Rules::new(&policies()).map_err(|error| FileError::Wrong(error.to_string()))?;
        let step = new.contents.len().div_ceil(SPANS).clamp(1, rules.span_bytes_max() as usize);
        let mut spans = Vec::new();
        for bytes in new.contents.chunks(step) {
            spans.push(Prepared::new(self, rules.never_inline(bytes.len() as u32), 0, bytes)?);
        }
        if spans.iter().any(|span| matches!(span, Prepared::Plain(_))) {
            return self
                .write_spans(directory, new.attributes, new.contents, &policies(), new.abandon_after, until)
                .await;
        }
        let start =
            pb::StartEden { directory: directory.0, attributes: Some(new.attributes), ..Default::default() };
        let eden = self.eden(directory, Op::StartEden(start), until).await?;
        let pb::EdenReply { file, cookie, .. } = eden;
        let mut unwritten = Vec::new();
        for (offset, span) in (0..).step_by(step).zip(spans) {
            let op = pb::ExtendEden {
                file,
                cookie,
                span: Some(span.span()),
                is_aside: true,
                ..Default::default()
            };
            let aside =
                self.eden(directory, Op::ExtendEden(op), until).await.map_err(|error| match error {
                    FileError::Refused(ShardError::UnsupportedVersion, _) => {
                        FileError::Blocks("the shard has an old level".to_owned())
                    }
                    error => error,
                })?;
            unwritten.push((offset, span, aside));
        }
        let mut joins = Vec::new();
        while !unwritten.is_empty() {
            let (offset, span, aside) = unwritten.swap_remove(self.port.below(unwritten.len()));
            let proofs = self.write_blocks(directory, &span, &aside, until).await?;
            if self.port.chance(MOVED) {
                Box::pin(self.move_written(&aside, until)).await?;
            }
            let certify = Some(pb::CertifySpan { offset: 0, proofs });
            let join = pb::ExtendEden {
                file: aside.file,
                cookie,
                certify,
                joins: Some(pb::JoinedFile { file, offset }),
                ..Default::default()
            };
            let has_joined = self.join_file(&join, until).await.is_ok();
            joins.push((offset, join, has_joined));
            if new.abandon_after == Some(joins.len()) {
                self.abandon(&eden, until).await?;
                return Ok(None);
            }
        }
        joins.sort_by_key(|(offset, ..)| *offset);
        for (offset, join, has_joined) in joins {
            match self.join_file(&join, until).await {
                Ok(()) if has_joined => {
                    return Err(FileError::Wrong(format!("the span at {offset} has joined twice")));
                }
                Err(error) if !has_joined => return Err(error),
                _ => {}
            }
        }
        Ok(Some(Written { eden, certify: None, size: new.contents.len() as u64 }))
    }

    async fn join_file(&self, join: &pb::ExtendEden, until: u64) -> Result<(), FileError> {
        self.eden(InodeId(join.file), Op::ExtendEden(join.clone()), until).await.map(drop)
    }
}
