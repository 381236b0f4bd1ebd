//! Caches a file that this client has just published. The writer knows the file's shared ranges (pieces) and
//! has the bytes that it wrote, so neither reading the file nor writing its next version needs a request.

use std::sync::Arc;

use bytes::Bytes;
use eggs_proto::limits::CLASS_INLINE;
use eggs_proto::{InodeId, pb};

use super::catalog::{FILE_BYTES, KnownFile};
use super::{Catalog, total};
use crate::crc::Crc;
use crate::encode::is_zero;
use crate::layout::Rules;
use crate::span::{Body, StoredSpan};

/// Length of the inline spans in which a newly written file's own bytes are cached. The length is limited
/// because every read or split checksums a whole span.
const PART_BYTES: usize = 64 << 10;

/// The bytes of a file's own spans, and the storage rules under which they were written.
#[derive(Debug)]
pub(super) struct WrittenContents {
    parts: Vec<Arc<StoredSpan>>,
    pub rules: Arc<Rules>,
}

impl WrittenContents {
    fn new(own: &Bytes, rules: Arc<Rules>) -> WrittenContents {
        let part = |start: usize| {
            let bytes = own.slice(start..own.len().min(start + PART_BYTES));
            Arc::new(StoredSpan {
                offset: start as u64,
                size: bytes.len() as u32,
                crc: Crc::of(&bytes).value,
                storage_class: CLASS_INLINE,
                body: Body::Inline(bytes),
                copy: None,
            })
        };
        WrittenContents { parts: (0..own.len()).step_by(PART_BYTES).map(part).collect(), rules }
    }

    fn sum(&self) -> Crc {
        let sums = self.parts.iter().map(|part| Crc::new(part.crc, part.size.into()));
        sums.reduce(Crc::then).unwrap_or_default()
    }

    /// Returns the part that contains the byte at `offset` of the file's own spans.
    pub fn part(&self, offset: u64) -> Option<&Arc<StoredSpan>> {
        self.parts.get(usize::try_from(offset).ok()? / PART_BYTES).filter(|part| offset < part.end())
    }

    pub fn length(&self) -> usize {
        self.parts.last().map_or(0, |part| part.end() as usize)
    }
}

impl Catalog {
    /// Adds a file that was published with the size and CRC `sum`. `own` contains all bytes of its own spans.
    /// Returns false and adds nothing if `own` and `pieces` do not make up the whole file.
    #[must_use]
    pub fn add_written(
        &mut self,
        (file, sum): (InodeId, Crc),
        own: &Bytes,
        pieces: Option<&pb::NewPieces>,
        rules: Arc<Rules>,
    ) -> bool {
        // The cluster may have stored these zeros as a hole.
        if !own.is_empty() && is_zero(own) {
            return false;
        }
        let written = WrittenContents::new(own, rules);
        let own_sum = written.sum();
        let composition = pieces.map(|new| pb::Composition {
            keeps: new.keeps,
            restripe: new.restripe,
            own_size: own_sum.length,
            own_crc: own_sum.value,
            ..pb::Composition::default()
        });
        let mut known = KnownFile::written(sum, composition, written);
        known.hole_bytes = pieces.map_or(0, |new| new.hole_bytes.min(sum.length));
        let list = pieces.map(|new| &new.pieces[..]).unwrap_or_default();
        let Ok(list_bytes) = known.add_pieces(file, list) else { return false };
        let whole = if pieces.is_some() { total(&known.pieces) } else { own_sum };
        if whole != sum {
            return false;
        }
        self.added += FILE_BYTES + own.len() + list_bytes;
        self.files.insert(file, known);
        true
    }

    /// Returns the approximate memory use of the catalog.
    pub fn bytes(&self) -> usize {
        let of_file = |known: &KnownFile| {
            let sums = known.span_ends.len() + known.cuts.len() + known.pages.len();
            (1 + known.spans.len()) * FILE_BYTES
                + size_of_val(&known.pieces[..])
                + sums * size_of::<Crc>()
                + known.written.as_ref().map_or(0, WrittenContents::length)
        };
        self.files.values().map(of_file).sum()
    }
}

#[cfg(test)]
mod tests {
    use eggs_proto::{InodeType, ShardId, policy};

    use super::super::{Extent, Lack, Lending, LendingStep, Need, Recipe};
    use super::*;

    fn file(number: u64) -> InodeId {
        InodeId::new(InodeType::File, ShardId(1), number)
    }

    fn rules() -> Arc<Rules> {
        Arc::new(Rules::new(&policy::defaults()).unwrap())
    }

    fn read(catalog: &mut Catalog, file: InodeId, size: usize) -> Vec<u8> {
        let bytes = |extent: &Extent| {
            let stored = extent.stored().unwrap();
            let Body::Inline(bytes) = &stored.span.body else { panic!("{stored:?}") };
            bytes[stored.range.start as usize..stored.range.end as usize].to_vec()
        };
        catalog.extents(&[(file, 0..size as u64)], 100).unwrap().iter().flat_map(bytes).collect()
    }

    #[test]
    fn series_of_appends_needs_no_request() {
        let mut contents = (0..150_000_u32).map(|n| (n % 251) as u8).collect::<Vec<_>>();
        let mut catalog = Catalog::default();
        assert!(catalog.add_written((file(1), Crc::of(&contents)), &contents.clone().into(), None, rules()));
        assert_eq!(catalog.sum(file(1), 70_001).unwrap(), Crc::of(&contents[..70_001]));
        for number in 2..10 {
            let before = file(number - 1);
            let size = contents.len() as u64;
            assert!(catalog.is_stored_by(before, &rules()).unwrap());
            let mut recipe = Recipe::default();
            assert!(recipe.borrow(Crc::default(), before, size, 0..size));
            let line = Bytes::from(format!("line {number}\n"));
            let plan = recipe.plan(Crc::of(&line), &mut catalog).unwrap();
            assert!(plan.copies().is_empty());
            let LendingStep::Link(pieces) = Lending::new(plan, ShardId(1)).step() else { panic!() };
            contents.extend_from_slice(&line);
            assert!(catalog.add_written((file(number), Crc::of(&contents)), &line, Some(&pieces), rules()));
            assert!(read(&mut catalog, file(number), contents.len()) == contents);
        }
        assert!(catalog.bytes() > contents.len());
    }

    #[test]
    fn written_data_is_not_reused_if_its_crc_or_storage_rules_differ() {
        let mut catalog = Catalog::default();
        let own = Bytes::from_static(b"contents");
        assert!(!catalog.add_written((file(1), Crc::of(b"Contents")), &own, None, rules()));
        assert!(catalog.add_written((file(1), Crc::of(&own)), &own, None, rules()));
        let mut other = Rules::clone(&rules());
        other.leaves_disks = !other.leaves_disks;
        let Err(Lack::Needs(needs)) = catalog.is_stored_by(file(1), &other) else { panic!() };
        assert!(matches!(needs[..], [Need::Spans { .. }]));
    }
}
