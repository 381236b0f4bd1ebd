//! Tracks the spans of a file whose blocks are in flight (ADR 0087).
//!
//! An unfinished (eden) file has one span in progress. On a cluster with many hosts, further spans are staged
//! (placed *aside*), each in an unfinished file of its own. Staged spans are written in any order, and are
//! appended to (*join*) the file in order (SH-34).

use std::future::poll_fn;
use std::task::Poll;

use eggs_client_core::write::WriteSpan;
use eggs_proto::pb::write_op;
use eggs_proto::{InodeId, pb};
use futures_util::FutureExt as _;
use tokio_util::task::AbortOnDropHandle;

use super::{EdenFile, PreparedBody, PreparedSpan, SpareBuffers, without_spans};
use crate::contents::extra_memory::{self, ExtraMemory};
use crate::contents::span_writer::{SpanWriter, WrittenSpan, eden_reply};
use crate::contents::unpublished::Unpublished;
use crate::error::{ClientError, Result};

/// Maximum number of failed block services that later spans avoid.
const AVOID_MAX: usize = 16;
/// Maximum number of spans that are waiting to be appended to the file because an earlier span is slow. Spans
/// that are already written use no memory.
const FLIGHTS_MAX: usize = 32;

/// Whether a writer sends several spans at a time.
#[derive(Debug)]
pub(crate) enum Overlap {
    None,
    /// Several spans may be in flight. Holds the memory reservations for all but one of them.
    Allowed(Vec<ExtraMemory>),
}

/// A span that has been placed but not yet certified by its writer.
#[derive(Debug)]
pub(super) struct SpanInFlight {
    /// Declared before `aside`, so that on drop the block writes stop before the span's staging file is
    /// abandoned.
    state: SpanFlightState,
    offset: u64,
    aside: Option<StagedSpan>,
}

#[derive(Debug)]
pub(super) struct StagedSpan {
    file: InodeId,
    begun: Unpublished,
}

#[derive(Debug)]
enum SpanFlightState {
    Writing(AbortOnDropHandle<Result<(WrittenSpan, Proven)>>),
    Written(Proven),
    Failed(ClientError),
}

#[derive(Debug)]
struct Proven {
    certify: pb::CertifySpan,
    /// A background task that certifies the span if its writer pauses.
    _later: AbortOnDropHandle<()>,
}

impl SpanInFlight {
    pub async fn give_up(self) {
        drop(self.state);
        if let Some(aside) = self.aside {
            aside.begun.give_up().await;
        }
    }
}

impl EdenFile {
    /// Places the next span and starts writing its blocks. Waits while too many spans are in flight.
    pub async fn push(&mut self, span: PreparedSpan, spare: &mut SpareBuffers) -> Result<()> {
        match self.spans_at_a_time(&span) {
            1 => self.push_in_line(span, spare).await,
            most => Box::pin(self.push_staged(span, most, spare)).await,
        }
    }

    fn spans_at_a_time(&self, span: &PreparedSpan) -> usize {
        let map = self.client.shared.cached_map();
        match (&span.body, &self.overlap) {
            (PreparedBody::Blocks { encoded, .. }, Overlap::Allowed(_))
                if map.has_level_0_5_0 && !self.flights.is_empty() =>
            {
                map.width.spans(encoded.layout.blocks())
            }
            _ => 1,
        }
    }

    /// Certifies the previous span and places the new span, in one request.
    async fn push_in_line(&mut self, span: PreparedSpan, spare: &mut SpareBuffers) -> Result<()> {
        let certify = self.settle(spare).await?.or_else(|| self.certify.take());
        let (new, new_blocks) = span.describe(self.sum.length, &self.client.shared, &self.avoid, self.spills);
        let reply = match &self.begun {
            None => self.begin(Some(new), Vec::new()).await?,
            Some(_) => self.extend(pb::ExtendEden { certify, span: Some(new), ..Default::default() }).await?,
        };
        let machine = new_blocks.map(|new_blocks| WriteSpan::answered(&new_blocks, &reply));
        self.write(span, machine.transpose().map_err(ClientError::protocol)?, None)
    }

    async fn push_staged(&mut self, span: PreparedSpan, most: usize, spare: &mut SpareBuffers) -> Result<()> {
        while self.wait_for_one_span(spare).now_or_never().is_some() {}
        self.join_written().await?;
        while !self.reserve_capacity(&span, most) {
            self.wait_for_one_span(spare).await;
            self.join_written().await?;
        }
        let shared = &self.client.shared;
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let (new, new_blocks) = span.describe(0, shared, &self.avoid, self.spills);
        let op =
            pb::ExtendEden { file: file.0, cookie, span: Some(new), is_aside: true, ..Default::default() };
        let (mut results, begun) =
            Unpublished::begin(shared, file.shard(), vec![write_op::Op::ExtendEden(op)]).await?;
        let result = results.pop().ok_or_else(|| ClientError::other_reply("write"))?;
        let reply = eden_reply(result, &self.what)?;
        let machine = new_blocks.map(|new_blocks| WriteSpan::answered(&new_blocks, &reply));
        let aside = StagedSpan { file: InodeId(reply.file), begun };
        self.write(span, machine.transpose().map_err(ClientError::protocol)?, Some(aside))
    }

    /// Returns whether another span may be sent now, reserving memory for it if needed. A writer does not
    /// release the memory that it has reserved, because it reuses the buffers.
    fn reserve_capacity(&mut self, span: &PreparedSpan, most: usize) -> bool {
        let writing =
            self.flights.iter().filter(|flight| matches!(flight.state, SpanFlightState::Writing(_))).count();
        let (Overlap::Allowed(memory), PreparedBody::Blocks { encoded, .. }) =
            (&mut self.overlap, &span.body)
        else {
            return writing == 0;
        };
        if writing >= most || self.flights.len() >= FLIGHTS_MAX {
            return false;
        }
        if memory.len() < writing {
            let layout = encoded.layout;
            let buffers = if layout.is_mirrored() { 1 } else { layout.blocks() as u64 };
            memory.extend(extra_memory::take(buffers * u64::from(layout.block_size())));
        }
        memory.len() >= writing
    }

    /// Starts writing the blocks of a placed span. A span without blocks needs no writes.
    pub(super) fn write(
        &mut self,
        span: PreparedSpan,
        machine: Option<WriteSpan>,
        aside: Option<StagedSpan>,
    ) -> Result<()> {
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let offset = self.sum.length;
        self.sum = self.sum.then(span.sum());
        let Some((encoded, machine)) = span.into_encoded().zip(machine) else { return Ok(()) };
        let mut writer =
            SpanWriter { shared: self.client.shared.clone(), file, cookie, what: self.what.clone(), offset };
        let joins = aside.is_some().then_some(pb::JoinedFile { file: file.0, offset });
        if let Some(aside) = &aside {
            writer = SpanWriter { file: aside.file, offset: 0, ..writer };
        }
        let task = tokio::spawn(async move {
            let written = writer.run(machine, encoded, Vec::new()).await?;
            let certify = pb::CertifySpan { offset: writer.offset, proofs: written.proofs.clone() };
            let later = tokio::spawn(writer.certify_later(certify.clone(), joins));
            Ok((written, Proven { certify, _later: AbortOnDropHandle::new(later) }))
        });
        self.flights.push_back(SpanInFlight {
            state: SpanFlightState::Writing(AbortOnDropHandle::new(task)),
            offset,
            aside,
        });
        Ok(())
    }

    /// Waits until all spans in flight are written. If no span was staged in a separate file, returns the
    /// certification of the span in progress, which the caller must still send.
    pub(super) async fn settle(&mut self, spare: &mut SpareBuffers) -> Result<Option<pb::CertifySpan>> {
        let has_aside = self.flights.iter().any(|flight| flight.aside.is_some());
        while let Some(first) = self.flights.front() {
            match &first.state {
                SpanFlightState::Writing(_) => self.wait_for_one_span(spare).await,
                SpanFlightState::Written(proven) if !has_aside => {
                    let certify = proven.certify.clone();
                    self.flights.clear();
                    return Ok(Some(certify));
                }
                SpanFlightState::Written(_) | SpanFlightState::Failed(_) => {
                    Box::pin(self.join_written()).await?;
                }
            }
        }
        Ok(None)
    }

    /// Waits until the blocks of one more span are written or have failed.
    async fn wait_for_one_span(&mut self, spare: &mut SpareBuffers) {
        let (at, ended) = poll_fn(|context| {
            for (at, flight) in self.flights.iter_mut().enumerate() {
                if let SpanFlightState::Writing(task) = &mut flight.state
                    && let Poll::Ready(ended) = task.poll_unpin(context)
                {
                    return Poll::Ready((at, ended));
                }
            }
            Poll::Pending
        })
        .await;
        let ended = ended.map_err(|error| ClientError::WriteFailed {
            path: self.what.to_string(),
            what: error.to_string(),
        });
        self.flights[at].state = match ended.flatten() {
            Ok((written, proven)) => {
                self.learn_from(written, spare);
                SpanFlightState::Written(proven)
            }
            Err(error) => SpanFlightState::Failed(error),
        };
    }

    fn learn_from(&mut self, written: WrittenSpan, spare: &mut SpareBuffers) {
        if self.avoid.len() + written.avoid.len() <= AVOID_MAX {
            self.avoid.extend(written.avoid);
        } else {
            // More than `AVOID_MAX` failures suggest that the individual block services were not the cause.
            self.avoid.clear();
        }
        let (data, parity) = written.encoded.into_buffers();
        spare.data.extend(data);
        spare.parity.extend(parity);
    }

    /// Certifies the written spans at the front of the queue, and appends them to the file. Can be called
    /// again after a shard failure.
    async fn join_written(&mut self) -> Result<()> {
        while let Some(first @ SpanInFlight { state: SpanFlightState::Written(proven), .. }) =
            self.flights.front()
        {
            self.join(first, proven).await?;
            if let Some(mut aside) = self.flights.pop_front().and_then(|joined| joined.aside) {
                aside.begun.published(aside.file);
            }
        }
        self.flights.iter().try_for_each(|flight| match &flight.state {
            SpanFlightState::Failed(error) => Err(error.clone()),
            SpanFlightState::Writing(_) | SpanFlightState::Written(_) => Ok(()),
        })
    }

    async fn join(&self, flight: &SpanInFlight, proven: &Proven) -> Result<()> {
        let &(file, cookie, _) = self.begun.as_ref().ok_or_else(without_spans)?;
        let op = pb::ExtendEden {
            file: flight.aside.as_ref().map_or(file, |aside| aside.file).0,
            cookie,
            certify: Some(proven.certify.clone()),
            joins: flight.aside.is_some().then_some(pb::JoinedFile { file: file.0, offset: flight.offset }),
            ..Default::default()
        };
        let result = self.client.shared.write_one(file, write_op::Op::ExtendEden(op)).await?;
        let Err(refusal) = eden_reply(result, &self.what) else { return Ok(()) };
        // The span may already have been appended to the file, while the writer was paused or through a
        // request whose reply was lost.
        let (_, stored) = self.stat().await?;
        if stored.size > flight.offset { Ok(()) } else { Err(refusal) }
    }
}
