//! Single-span files that are written to reserved block locations (CL-21, SH-27). Only the `leases` and
//! `readers` workloads use them.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use eggs_client_core::encode::{Encoded, encode};
use eggs_client_core::layout::{Rules, Storage};
use eggs_client_core::reservations::{Kind, Reservation, is_outdated};
use eggs_client_core::write::WriteBlock;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_proto::pb::write_op::Op;
use eggs_proto::pb::write_result::Result as Written;
use eggs_proto::{InodeId, flags, pb};

use super::calls::{Calls, GaveUp, refusal};
use super::files::{FileError, NewFile, one, policies, proof};
use crate::WorkloadKind;

impl Calls {
    /// Writes a file to reserved locations. Returns `None` if the file was not published and must be written
    /// in the usual way.
    pub(super) async fn write_reserved(
        &self,
        file: &NewFile<'_>,
        until: u64,
    ) -> Result<Option<(pb::LinkReply, u64)>, FileError> {
        let is_on = matches!(self.port.cluster.workload, WorkloadKind::Leases | WorkloadKind::Readers)
            && self.map.borrow().level >= LEVEL_0_4_0;
        if !is_on || file.abandon_after.is_some() {
            return Ok(None);
        }
        let Some((kind, encoded)) = only_span(file) else { return Ok(None) };
        // A simulated client writes few files of each kind, so it waits for the locations that the library
        // would reserve for later files.
        let taken = match self.take_places(kind, file.directory, until).await? {
            None => self.take_places(kind, file.directory, until).await?,
            taken => taken,
        };
        let Some(reservation) = taken else { return Ok(None) };
        let id = reservation.file.0;
        let cookie = reservation.cookie;
        let abandon = vec![Op::AbandonEden(pb::AbandonEden { file: id, cookie })];
        let blocks = encoded.new_blocks(kind.storage_class, Vec::new());
        if let Some(proofs) = self.write_once_each(reservation.into_writes(&blocks), &encoded).await {
            let link = linking(file, (id, cookie), blocks, proofs);
            let result = one(self.write(kind.shard, vec![Op::LinkEden(link)], until).await?)?;
            match (refusal(&result), result.result) {
                (_, Some(Written::Link(link))) => return Ok(Some((link, result.time))),
                (_, Some(Written::Error(error))) if is_outdated(&error) => {}
                (Some(error), _) => {
                    // The link is known to be rejected, regardless of the result of this cleanup.
                    let _ = self.write(kind.shard, abandon, until).await;
                    return Err(FileError::Refused(error, result.time));
                }
                (None, other) => return Err(FileError::Wrong(format!("{other:?} instead of a link"))),
            }
        }
        self.write(kind.shard, abandon, until).await?;
        let unused = self.reservations.borrow_mut().failed(kind);
        self.give_back(unused, until).await?;
        Ok(None)
    }

    async fn take_places(
        &self,
        kind: Kind,
        directory: InodeId,
        until: u64,
    ) -> Result<Option<Reservation>, GaveUp> {
        let is_usable =
            |disk| self.map.borrow().services.get(&disk).is_some_and(|&(_, bits)| flags::writable(bits));
        let taken =
            self.reservations.borrow_mut().take(kind, Duration::from_nanos(self.port.now()), is_usable);
        if taken.to_reserve > 0 {
            let ops = vec![kind.request(directory); taken.to_reserve];
            let results = self.write(kind.shard, ops, until).await.unwrap_or_default();
            self.reservations.borrow_mut().stock(kind, results);
        }
        self.give_back(taken.unused, until).await?;
        Ok(taken.reservation)
    }

    async fn give_back(&self, unused: Vec<Reservation>, until: u64) -> Result<(), GaveUp> {
        for Reservation { file, cookie, .. } in unused {
            self.write(file.shard(), vec![Op::AbandonEden(pb::AbandonEden { file: file.0, cookie })], until)
                .await?;
        }
        Ok(())
    }

    /// Returns the proofs if all blocks were written.
    async fn write_once_each(&self, blocks: Vec<WriteBlock>, span: &Encoded) -> Option<Vec<Bytes>> {
        let tags =
            blocks.iter().map(|block| self.send_pieces(block, span.slices(block.index))).collect::<Vec<_>>();
        let mut proofs = Vec::new();
        for tag in tags {
            proofs.push(match tag {
                Some(tag) => proof(self.port.any(&[tag]).await.1).ok(),
                None => None,
            });
        }
        proofs.into_iter().collect()
    }
}

/// Returns the encoded file if it fits in a single span that is stored in blocks.
fn only_span(file: &NewFile<'_>) -> Option<(Kind, Encoded)> {
    let storage = Rules::new(&policies()).ok()?.storage(file.contents.len() as u32).ok()?;
    let Storage::Blocks { layout, .. } = storage else { return None };
    let encoded = encode(BytesMut::from(file.contents), layout, &mut Vec::new()).ok()?;
    Some((Kind::of(file.directory.shard(), storage)?, encoded))
}

fn linking(
    file: &NewFile<'_>,
    (id, cookie): (u64, u64),
    blocks: pb::NewBlocks,
    proofs: Vec<Bytes>,
) -> pb::LinkEden {
    let size = file.contents.len() as u32;
    let crc = crc32fast::hash(file.contents);
    let span = Some(pb::NewSpan { offset: 0, size, crc, body: Some(pb::new_span::Body::Blocks(blocks)) });
    pb::LinkEden {
        file: id,
        cookie,
        certify: Some(pb::CertifySpan { offset: 0, proofs }),
        directory: file.directory.0,
        name: file.name.clone(),
        replace: file.replace.into(),
        size: size.into(),
        crc,
        contents: Some(pb::ReservedContents { attributes: Some(file.attributes), more: None, span }),
        ..Default::default()
    }
}
