//! Compares the read state machine with a plain byte array, under random ranges and failures.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;

use super::*;
use crate::encode::encode;
use crate::layout::Layout;

struct Disk {
    span: Arc<StoredSpan>,
    plain: Vec<u8>,
    blocks: Vec<Vec<u8>>,
}

fn disk(size: usize, data: u32, parity: u32, cell: u32) -> Disk {
    let plain: Vec<u8> = (0..size as u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 11) as u8).collect();
    let layout = Layout::choose(size as u32, data, parity, cell).unwrap();
    let encoded = encode(BytesMut::from(&plain[..]), layout, &mut Vec::new()).unwrap();
    let new = encoded.new_blocks(3, vec![]);
    let stored = new.blocks.iter().enumerate().map(|(n, block)| StoredBlock {
        service: BlockServiceId(n as u64 + 1),
        block: BlockId(n as u64),
        crc: block.crc,
        cell_crcs: block.cell_crcs.clone(),
    });
    let body = Body::Blocks { layout, blocks: stored.collect() };
    let span =
        StoredSpan { offset: 0, size: size as u32, crc: encoded.crc, storage_class: 3, body, copy: None };
    let blocks = (0..layout.blocks()).map(|n| encoded.slices(n).concat()).collect();
    Disk { span: Arc::new(span), plain, blocks }
}

impl Disk {
    fn fetch(&self, fetch: &Fetch) -> Bytes {
        let from = fetch.offset as usize;
        Bytes::copy_from_slice(&self.blocks[fetch.index][from..from + fetch.length as usize])
    }

    fn layout(&self) -> Layout {
        let Body::Blocks { layout, .. } = self.span.body else { panic!() };
        layout
    }
}

fn steps(read: &mut ReadSpan) -> Vec<ReadStep> {
    std::iter::from_fn(|| read.poll()).collect()
}

fn fetches(read: &mut ReadSpan) -> Vec<Fetch> {
    let fetch = |step| match step {
        ReadStep::Fetch(fetch) => fetch,
        other => panic!("{other:?}"),
    };
    steps(read).into_iter().map(fetch).collect()
}

#[test]
fn a_small_read_fetches_one_cell() {
    let disk = disk(100_000, 4, 2, 4096);
    let mut read = ReadSpan::new(disk.span.clone(), 5000..5010, |_| true, 0);
    let [fetch] = fetches(&mut read)[..] else { panic!() };
    assert_eq!((fetch.index, fetch.offset, fetch.length), (1, 0, 4096));
    read.fetched(fetch.id, vec![disk.fetch(&fetch)]);
    let [ReadStep::Done(bytes)] = &steps(&mut read)[..] else { panic!() };
    assert_eq!(bytes.concat(), disk.plain[5000..5010]);
}

#[test]
fn a_whole_read_fetches_each_data_block_once_and_no_parity() {
    let disk = disk(100_000, 4, 2, 4096);
    let mut read = ReadSpan::new(disk.span.clone(), 0..100_000, |_| true, 0);
    let fetches = fetches(&mut read);
    assert_eq!(fetches.iter().map(|fetch| fetch.index).collect::<Vec<_>>(), [0, 1, 2, 3]);
}

#[test]
fn reads_rotate_over_mirrors() {
    let disk = disk(5000, 1, 2, 4096);
    let mut asked: Vec<usize> = (0..3)
        .map(|turn| fetches(&mut ReadSpan::new(disk.span.clone(), 0..1, |_| true, turn))[0].index)
        .collect();
    asked.sort_unstable();
    assert_eq!(asked, [0, 1, 2]);
}

#[test]
fn late_fetch_is_hedged_and_its_reply_still_used() {
    let disk = disk(100_000, 4, 2, 4096);
    let mut read = ReadSpan::new(disk.span.clone(), 0..4096, |_| true, 0);
    let [first] = fetches(&mut read)[..] else { panic!() };
    read.late(first.id);
    let more = fetches(&mut read);
    assert_eq!(more.iter().map(|fetch| fetch.index).collect::<Vec<_>>(), [1, 2, 3, 4]);
    read.fetched(first.id, vec![disk.fetch(&first)]);
    assert_eq!(steps(&mut read), [ReadStep::Done(vec![disk.fetch(&first)])]);
    assert!(!read.waits_for(more[0].id));
}

#[test]
fn avoided_service_is_only_used_as_a_last_resort() {
    let disk = disk(16_384, 4, 2, 4096);
    let mut read = ReadSpan::new(disk.span.clone(), 0..4096, |service| service.0 > 2, 0);
    let asked = fetches(&mut read);
    assert_eq!(asked.iter().map(|fetch| fetch.index).collect::<Vec<_>>(), [2, 3, 4, 5]);
    read.failed(asked[0].id, FetchFailure::Unreachable("off".to_owned()));
    assert_eq!(fetches(&mut read).iter().map(|fetch| fetch.index).collect::<Vec<_>>(), [0]);
}

#[test]
fn zeros_and_inline_need_no_fetch() {
    let span = |body| {
        Arc::new(StoredSpan {
            offset: 9,
            size: 4,
            crc: crc32fast::hash(b"abcd"),
            storage_class: 0,
            body,
            copy: None,
        })
    };
    let read = |body, range| steps(&mut ReadSpan::new(span(body), range, |_| true, 0));
    assert_eq!(read(Body::Zeros, 1..9), [ReadStep::Done(vec![Bytes::from_static(&[0; 3])])]);
    let inline = Body::Inline(Bytes::from_static(b"abcd"));
    assert_eq!(read(inline.clone(), 1..3), [ReadStep::Done(vec![Bytes::from_static(b"bc")])]);
    assert_eq!(read(inline, 4..9), [ReadStep::Done(vec![])]);
    assert!(matches!(&read(Body::Inline(Bytes::from_static(b"abcx")), 0..1)[..], [ReadStep::Lost(_)]));
}

/// The simulated behaviour of a block in the random test.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fate {
    Fine,
    Missing,
    Unreachable,
    /// The fetch is late, and then succeeds (`true`) or fails (`false`).
    Late(bool),
    /// One bit is flipped in the block's cell in every nth stripe.
    Corrupt(usize),
    Short,
}

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![
        4 => Just(Fate::Fine),
        1 => Just(Fate::Missing),
        1 => Just(Fate::Unreachable),
        1 => any::<bool>().prop_map(Fate::Late),
        1 => (1..4usize).prop_map(Fate::Corrupt),
        1 => Just(Fate::Short),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn ranges_are_read_correctly_unless_too_many_cells_are_lost(
        size in 1..150_000usize, data in 1..=6u32, parity in 0..=3u32, cell in 0..20_000u32,
        at in any::<(u32, u32)>(), fates in prop::collection::vec(fate(), 9), seed in any::<u64>(),
        avoided in 0..512u32,
    ) {
        let mut state = seed | 1;
        let mut random = move || { state ^= state << 13; state ^= state >> 7; state ^= state << 17; state };
        let disk = disk(size, data, parity, cell);
        let layout = disk.layout();
        let from = at.0 as usize % size;
        let to = from + at.1 as usize % (size - from + 1);
        let readable = |service: BlockServiceId| avoided >> (service.0 % 9) & 1 == 0;
        let mut read = ReadSpan::new(disk.span.clone(), from as u32..to as u32, readable, random() as usize % 9);
        let mut todo: Vec<(Fetch, bool)> = Vec::new();
        let mut asked = std::collections::BTreeSet::new();
        let mut reported = Vec::new();
        let end = 'run: loop {
            for step in steps(&mut read) {
                match step {
                    ReadStep::Fetch(fetch) => {
                        for stripe in 0..fetch.length as usize / layout.cell_size() {
                            // CL-3: each cell is fetched at most once.
                            prop_assert!(asked.insert((fetch.index, fetch.offset as usize / layout.cell_size() + stripe)));
                        }
                        todo.push((fetch, false));
                    }
                    ReadStep::Report(bad) => reported.push(bad.index),
                    end => break 'run end,
                }
            }
            prop_assert!(!todo.is_empty(), "stuck");
            let (fetch, was_late) = todo.swap_remove(random() as usize % todo.len());
            let good = disk.fetch(&fetch);
            match fates[fetch.index] {
                Fate::Late(_) if !was_late => {
                    read.late(fetch.id);
                    todo.push((fetch, true));
                }
                Fate::Fine | Fate::Late(true) => {
                    let cut = random() as usize % (good.len() + 1);
                    read.fetched(fetch.id, vec![good.slice(..cut), good.slice(cut..)]);
                }
                Fate::Missing => read.failed(fetch.id, FetchFailure::Damaged(Damage::Missing)),
                Fate::Unreachable | Fate::Late(false) =>
                    read.failed(fetch.id, FetchFailure::Unreachable("gone".to_owned())),
                Fate::Short => read.fetched(fetch.id, vec![good.slice(1..)]),
                Fate::Corrupt(every) => {
                    let mut bad = good.to_vec();
                    let first = fetch.offset as usize / layout.cell_size();
                    for (n, cell) in bad.chunks_mut(layout.cell_size()).enumerate() {
                        if (first + n).is_multiple_of(every) {
                            cell[random() as usize % layout.cell_size()] ^= 1;
                        }
                    }
                    read.fetched(fetch.id, vec![Bytes::from(bad)]);
                }
            }
        };
        // CL-2: count the intact cells in a stripe of the range.
        let right = |stripe: usize| (0..layout.blocks()).filter(|&n| match fates[n] {
            Fate::Fine | Fate::Late(true) => true,
            Fate::Corrupt(every) => !stripe.is_multiple_of(every),
            // Padding is known without a fetch.
            _ => !layout.is_mirrored() && n < layout.data()
                && (stripe * layout.data() + n) * layout.cell_size() >= size,
        }).count();
        match end {
            ReadStep::Done(bytes) => prop_assert_eq!(bytes.concat(), &disk.plain[from..to]),
            ReadStep::Lost(_) => {
                let stripes = from / layout.stripe_size()..to.div_ceil(layout.stripe_size());
                prop_assert!(stripes.clone().any(|stripe| right(stripe) < layout.data()));
            }
            other => prop_assert!(false, "{other:?}"),
        }
        let mut once = reported.clone();
        once.sort_unstable();
        once.dedup();
        prop_assert_eq!(once.len(), reported.len());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// Reads any data or parity block, in any range of stripes, with as many blocks missing as the parity
    /// allows.
    #[test]
    fn block_is_read_or_reconstructed(
        size in 1..150_000usize, data in 1..=6u32, parity in 0..=3u32, cell in 0..20_000u32,
        at in any::<(u8, u8, u8)>(), gone in prop::collection::vec(0..9usize, 0..4), slow in 0..512u32,
    ) {
        let disk = disk(size, data, parity, cell);
        let layout = disk.layout();
        let index = usize::from(at.0) % layout.blocks();
        let from = usize::from(at.1) % layout.stripes();
        let to = from + 1 + usize::from(at.2) % (layout.stripes() - from);
        let gone = &gone[..gone.len().min(parity as usize)];
        let standing = |service: BlockServiceId| match slow >> (service.0 % 9) & 1 {
            1 => Standing::Slow,
            _ => Standing::Good,
        };
        let mut read = ReadSpan::block(disk.span.clone(), index, from..to, standing, 3);
        let bytes = loop {
            match read.poll().expect("stuck") {
                ReadStep::Fetch(fetch) if gone.contains(&fetch.index) =>
                    read.failed(fetch.id, FetchFailure::Damaged(Damage::Missing)),
                ReadStep::Fetch(fetch) => read.fetched(fetch.id, vec![disk.fetch(&fetch)]),
                ReadStep::Report(bad) => prop_assert!(gone.contains(&bad.index)),
                ReadStep::Done(bytes) => break bytes.concat(),
                ReadStep::Lost(what) => panic!("{what}"),
            }
        };
        let cell = layout.cell_size();
        prop_assert_eq!(&bytes, &disk.blocks[index][from * cell..to * cell]);
    }
}

#[test]
fn out_of_range_block_reads_fail() {
    let disk = disk(100_000, 4, 2, 4096);
    for (index, stripes) in [(6, 0..1), (0, 0..100), (0, 3..3)] {
        let mut read = ReadSpan::block(disk.span.clone(), index, stripes, |_| true, 0);
        assert!(matches!(&steps(&mut read)[..], [ReadStep::Lost(_)]));
    }
}

#[test]
fn slow_service_is_avoided_if_possible() {
    let disk = disk(16_384, 4, 2, 4096);
    let asked = |slow: &[u64]| {
        let standing =
            |service: BlockServiceId| if slow.contains(&service.0) { Standing::Slow } else { Standing::Good };
        let mut read = ReadSpan::new(disk.span.clone(), 0..4096, standing, 0);
        fetches(&mut read).iter().map(|fetch| fetch.index).collect::<Vec<_>>()
    };
    assert_eq!(asked(&[1]), [1, 2, 3, 4]);
    assert_eq!(asked(&[1, 2, 3]), [0], "one slow cell, not four of which one is slow");
    assert_eq!(asked(&[2]), [0]);
}

/// Checks CL-34 for direct reads of parts of cells.
#[test]
fn cell_parts_cover_the_range_and_are_verified() {
    for (data, parity) in [(4, 2), (1, 2)] {
        let disk = disk(100_000, data, parity, 8192);
        let cell = disk.layout().cell_size() as u32;
        let plan = |range, standing| CellPart::plan(&disk.span, range, |_| standing, 7);
        for range in [0..1, 5000..5010, cell - 3..cell + 3, 5 * cell..5 * cell + cell / 2, 99_999..100_000] {
            let mut read: Vec<u8> = Vec::new();
            for part in plan(range.clone(), Standing::Good).unwrap() {
                let (Fetch { offset, length, .. }, mut bytes) =
                    (part.fetch, disk.fetch(&part.fetch).to_vec());
                let first = offset / cell * cell;
                let end = offset + length;
                let crc =
                    |offset, length| crc32fast::hash(&disk.fetch(&Fetch { offset, length, ..part.fetch }));
                let rest = eggs_proto::pb::RestOfCell {
                    before: crc(first, offset - first),
                    after: crc(end, first + cell - end),
                };
                assert!(part.is_right(&bytes, rest) && !part.is_right(&bytes[1..], rest));
                read.extend(&bytes);
                bytes[0] ^= 1;
                assert!(!part.is_right(&bytes, rest));
            }
            assert_eq!(read, disk.plain[range.start as usize..range.end as usize]);
        }
        assert_eq!(plan(0..cell, Standing::Good), None);
    }
}

/// Checks CL-34 for parts that are reconstructed from other cells.
#[test]
fn part_is_reconstructed_from_consistent_parts_of_other_cells() {
    for (data, parity, count) in [(4, 2, 5), (3, 4, 4), (1, 2, 1)] {
        let disk = disk(100_000, data, parity, 8192);
        for at in [0, 9000, 50_000, 99_900] {
            for part in CellPart::plan(&disk.span, at..at + 100, |_| Standing::Good, 1).unwrap() {
                let substitutes = part.substitutes(&disk.span, |_| Standing::Good).unwrap();
                assert!(substitutes.parts.iter().all(|other| other.fetch.index != part.fetch.index));
                let fetched =
                    substitutes.parts.iter().map(|other| disk.fetch(&other.fetch)).collect::<Vec<_>>();
                assert_eq!(fetched.concat().len(), count * part.fetch.length as usize);
                assert_eq!(substitutes.combine(&fetched), Some(disk.fetch(&part.fetch)));
                assert_eq!(substitutes.combine(&fetched[1..]), None);
                for wrong in (0..count).filter(|_| substitutes.rebuilds()) {
                    let mut fetched = fetched.clone();
                    fetched[wrong] = fetched[wrong].iter().map(|byte| byte ^ 1).collect();
                    assert_eq!(substitutes.combine(&fetched), None, "{wrong}");
                }
                assert_eq!(part.substitutes(&disk.span, |_| Standing::Slow), None);
            }
        }
    }
}

/// Checks CL-2: a read succeeds as long as each stripe has enough intact cells.
#[test]
fn blocks_that_are_corrupt_in_different_stripes_are_read_cell_by_cell() {
    for (data, parity) in [(1, 1), (2, 1)] {
        let disk = disk(100_000, data, parity, 4096);
        let mut read = ReadSpan::new(disk.span.clone(), 0..100_000, |_| true, 0);
        let end = loop {
            match read.poll().unwrap() {
                // Block n is corrupt in stripe n.
                ReadStep::Fetch(fetch)
                    if (fetch.offset..fetch.offset + fetch.length).contains(&(fetch.index as u32 * 4096)) =>
                {
                    read.failed(fetch.id, FetchFailure::Damaged(Damage::Corrupt));
                }
                ReadStep::Fetch(fetch) => read.fetched(fetch.id, vec![disk.fetch(&fetch)]),
                ReadStep::Report(_) => {}
                end => break end,
            }
        };
        let ReadStep::Done(bytes) = end else { panic!("{data}+{parity}: {end:?}") };
        assert!(bytes.concat() == disk.plain);
    }
}

/// Salvages a span of one stripe, leaving out the pages for which `is_bad(block, page)` is true. Returns the
/// numbers of the missing pages.
fn missing_pages(disk: &Disk, goal: SalvageGoal, is_bad: impl Fn(usize, usize) -> bool) -> Vec<u32> {
    let whole = 0..disk.span.size;
    let mut stripe = DamagedStripe::all(&disk.span, &whole).next().unwrap();
    for index in 0..disk.blocks.len() {
        for (_, part) in
            stripe.page_fetches(index).iter().enumerate().filter(|(page, _)| !is_bad(index, *page))
        {
            stripe.add_page(part, disk.fetch(&part.fetch));
        }
    }
    let mut missing = Vec::new();
    for (range, bytes) in stripe.pages(&whole, goal) {
        match bytes {
            Some(bytes) => assert!(bytes == disk.plain[range.start as usize..range.end as usize]),
            None => missing.push(range.start / 4096),
        }
    }
    missing
}

#[test]
fn salvage_loses_only_pages_with_too_few_intact_cells() {
    // Each cell has four pages. The last page of the second cell is padding.
    let mut coded = disk(7 * 4096 - 10, 2, 1, 16_384);
    let one_block_and_a_page = |block, page| block == 0 || (block, page) == (1, 2);
    assert_eq!(missing_pages(&coded, SalvageGoal::Everything, one_block_and_a_page), [2, 6]);
    assert_eq!(missing_pages(&coded, SalvageGoal::Prefix, one_block_and_a_page), [0, 1, 2, 3, 6]);
    assert_eq!(missing_pages(&coded, SalvageGoal::Everything, |block, _| block < 2), [0, 1, 2, 4, 5, 6]);
    assert_eq!(missing_pages(&coded, SalvageGoal::Prefix, |block, page| block == page), [0; 0]);
    // The CRC of a complete cell exposes wrong parity.
    coded.blocks[2][0] ^= 1;
    assert_eq!(missing_pages(&coded, SalvageGoal::Everything, |block, page| block == page), [0]);

    let mirrored = disk(4 * 4096, 1, 1, 16_384);
    assert_eq!(missing_pages(&mirrored, SalvageGoal::Prefix, |block, page| block == page || page == 3), [3]);
}
