//! Span geometry: which policy rule applies to a span, how many stripes it has, and how large its cells are.

use eggs_proto::limits::{
    BLOCK_BYTES_MAX, CELL_BYTES_MAX, CELL_BYTES_MIN, CLASS_CLOUD, DATA_BLOCKS_MAX, INLINE_BYTES_MAX,
    PARITY_BLOCKS_MAX, SPAN_BYTES_MAX, STRIPES_MAX,
};
use eggs_proto::pb::{BlockRule, Fit, Fitting, Policies, SpanLayout, SpanRule};
use eggs_proto::policy;

/// Cell sizes are multiples of this value, which is the size of a disk page and a memory page.
pub const CELL_STEP: u32 = CELL_BYTES_MIN;

/// Maximum total size of a span's data blocks, including padding.
pub const CAPACITY_MAX: u64 = 128 << 20;

const _: () = {
    // The largest span with the maximum padding (CL-8) must fit.
    assert!(
        SPAN_BYTES_MAX as u64 + (STRIPES_MAX * DATA_BLOCKS_MAX) as u64 * CELL_STEP as u64 <= CAPACITY_MAX
    );
    assert!(CAPACITY_MAX <= BLOCK_BYTES_MAX as u64);
    assert!(CELL_BYTES_MAX.is_multiple_of(CELL_STEP));
};

/// The reason why a layout is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    #[error("a layout of ({data}, {parity}) blocks is not valid")]
    Blocks { data: u32, parity: u32 },
    #[error("a layout of {stripes} stripes with cells of {cell_size} bytes is not valid")]
    Cells { stripes: u32, cell_size: u32 },
    #[error("blocks with a total of {capacity} bytes cannot hold a span of {size}")]
    Capacity { capacity: u64, size: u32 },
    #[error("policies: {0}")]
    Policies(String),
}

/// The geometry of a span that is stored in blocks: `stripes` stripes, each with `data` cells of `cell_size`
/// bytes and `parity` cells. A span with one data block is mirrored, so all its blocks are identical.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    data: u32,
    parity: u32,
    stripes: u32,
    cell_size: u32,
    fitting: Option<Fitting>,
}

impl Layout {
    /// Checks a layout from the wire against the limits and the size of its span (CL-6).
    pub fn new(
        data: u32,
        parity: u32,
        stripes: u32,
        cell_size: u32,
        size: u32,
    ) -> Result<Layout, LayoutError> {
        if !(1..=DATA_BLOCKS_MAX).contains(&data) || parity > PARITY_BLOCKS_MAX {
            return Err(LayoutError::Blocks { data, parity });
        }
        if !(1..=STRIPES_MAX).contains(&stripes) || !(1..=CELL_BYTES_MAX).contains(&cell_size) {
            return Err(LayoutError::Cells { stripes, cell_size });
        }
        let capacity = u64::from(data) * u64::from(stripes) * u64::from(cell_size);
        let stripe = u64::from(data) * u64::from(cell_size);
        let size_fits = capacity >= u64::from(size) && capacity - stripe < u64::from(size);
        if size == 0 || !size_fits || capacity > CAPACITY_MAX {
            return Err(LayoutError::Capacity { capacity, size });
        }
        Ok(Layout { data, parity, stripes, cell_size, fitting: None })
    }

    /// Divides a span of `size` bytes (1 to [`SPAN_BYTES_MAX`]) into cells of about `cell_target` bytes. Uses
    /// as few stripes as that allows and gives all cells the same length, so that padding stays under
    /// [`CELL_STEP`] per cell (CL-8).
    pub fn choose(size: u32, data: u32, parity: u32, cell_target: u32) -> Result<Layout, LayoutError> {
        if data == 0 {
            return Err(LayoutError::Blocks { data, parity });
        }
        let target = cell_target.clamp(CELL_BYTES_MIN, CELL_BYTES_MAX);
        let per_block = size.div_ceil(data).max(1);
        let stripes = per_block.div_ceil(target).clamp(1, STRIPES_MAX);
        let cell_size = per_block.div_ceil(stripes).next_multiple_of(CELL_STEP);
        Layout::new(data, parity, per_block.div_ceil(cell_size), cell_size, size)
    }

    /// Allows the cluster to choose another layout within the limits in `fitting`. With `None` or
    /// [`Fit::Exact`], the layout is fixed.
    #[must_use]
    pub fn with_fitting(self, fitting: Option<Fitting>) -> Layout {
        Layout { fitting: fitting.filter(|fitting| fitting.fit() != Fit::Exact), ..self }
    }

    pub fn fitting(&self) -> Option<Fitting> {
        self.fitting
    }

    pub fn fit(&self) -> Fit {
        self.fitting.unwrap_or_default().fit()
    }

    /// Returns how a span of `size` bytes is stored when the cluster has chosen the layout `to` instead of
    /// this one. The cell size stays about the same.
    pub fn refitted(&self, size: u32, to: SpanLayout) -> Result<Storage, LayoutError> {
        let SpanLayout { storage_class, data, parity } = to;
        // A span with a single stripe may have cells far smaller than the policy's target cell size, so
        // assume at least the default size.
        let least = if self.stripes == 1 { policy::DEFAULT_CELL_BYTES } else { 0 };
        let layout = Layout::choose(size, data, parity, self.cell_size.next_power_of_two().max(least))?;
        let storage_class =
            u8::try_from(storage_class).map_err(|error| LayoutError::Policies(error.to_string()))?;
        Ok(Storage::Blocks { layout: layout.with_fitting(self.fitting), storage_class })
    }

    pub fn data(&self) -> usize {
        self.data as usize
    }

    pub fn parity(&self) -> usize {
        self.parity as usize
    }

    /// Returns the total number of data and parity blocks.
    pub fn blocks(&self) -> usize {
        (self.data + self.parity) as usize
    }

    pub fn stripes(&self) -> usize {
        self.stripes as usize
    }

    pub fn cell_size(&self) -> usize {
        self.cell_size as usize
    }

    pub fn is_mirrored(&self) -> bool {
        self.data == 1
    }

    /// Returns the size of one block in bytes.
    pub fn block_size(&self) -> u32 {
        self.stripes * self.cell_size
    }

    /// Returns the total size of all data blocks in bytes, which is the span plus its padding.
    pub fn capacity(&self) -> usize {
        self.data as usize * self.block_size() as usize
    }

    /// Returns the number of data bytes in one stripe.
    pub fn stripe_size(&self) -> usize {
        self.data as usize * self.cell_size as usize
    }
}

/// How a span is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Inline,
    Blocks { layout: Layout, storage_class: u8 },
}

impl Storage {
    /// Returns the total size of all blocks in bytes, including parity.
    pub fn block_bytes(&self) -> u64 {
        match self {
            Storage::Inline => 0,
            Storage::Blocks { layout, .. } => {
                u64::from(layout.block_size()) * u64::from(layout.data + layout.parity)
            }
        }
    }

    /// Returns how a span that was sized for disks is stored in a cloud bucket.
    pub fn object(size: u32) -> Result<Storage, LayoutError> {
        Ok(Storage::Blocks {
            layout: Layout::choose(size, 1, 0, policy::DEFAULT_CELL_BYTES)?,
            storage_class: CLASS_CLOUD,
        })
    }
}

/// Complete, validated policies that determine how files are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rules {
    span: Vec<SpanRule>,
    block: Vec<BlockRule>,
    cell_target: u32,
    fitting: Option<Fitting>,
    cloud_is_disks: bool,
    /// Whether the tiering policy may later put spans that were written to disks into a cloud bucket.
    pub(crate) leaves_disks: bool,
}

impl Rules {
    /// Validates the policies, and uses the defaults for any that are unset.
    pub fn new(policies: &Policies) -> Result<Rules, LayoutError> {
        policy::validate(policies).map_err(LayoutError::Policies)?;
        let complete = policy::inherit(policies.clone(), &policy::defaults());
        let tiers = eggs_proto::pb::Tiers::of(policies);
        let unset = || LayoutError::Policies("unset".to_owned());
        Ok(Rules {
            span: complete.span.ok_or_else(unset)?.rules,
            block: complete.block.ok_or_else(unset)?.rules,
            cell_target: complete.stripe.ok_or_else(unset)?.cell_size,
            fitting: policy::fitting(policies),
            cloud_is_disks: false,
            leaves_disks: tiers.drops_at().is_some() || tiers.spill(),
        })
    }

    /// Sets whether the cluster has disks in the storage class of cloud buckets, which earlier releases
    /// allowed. Spans on such disks still need parity.
    #[must_use]
    pub fn with_cloud_on_disks(self, cloud_is_disks: bool) -> Rules {
        Rules { cloud_is_disks, ..self }
    }

    /// Returns the size of the spans that larger files are split into.
    pub fn span_bytes_max(&self) -> u32 {
        self.span.last().map_or(SPAN_BYTES_MAX, |rule| rule.max_size)
    }

    /// Returns the maximum size of a file that is stored inline in the metadata.
    pub fn inline_bytes_max(&self) -> u32 {
        let inline = self.span.iter().take_while(|rule| rule.data == 0).last();
        inline.map_or(0, |rule| rule.max_size.min(INLINE_BYTES_MAX))
    }

    /// Returns how a span of `size` bytes is stored. `size` must be at most [`Rules::span_bytes_max`].
    pub fn storage(&self, size: u32) -> Result<Storage, LayoutError> {
        let too_long = LayoutError::Capacity { capacity: u64::from(self.span_bytes_max()), size };
        let rule = self.span.iter().find(|rule| rule.max_size >= size).ok_or(too_long)?;
        if rule.data == 0 {
            return Ok(Storage::Inline);
        }
        self.in_blocks(size, rule.data, rule.parity)
    }

    /// Like [`Rules::storage`], but uses blocks even if the span is small enough to be inline.
    pub fn never_inline(&self, size: u32) -> Result<Storage, LayoutError> {
        match self.storage(size)? {
            Storage::Inline => self.smallest_in_blocks(size),
            blocks => Ok(blocks),
        }
    }

    /// Returns how a span of `size` bytes is stored under the first rule that uses blocks, however small the
    /// span is.
    pub fn smallest_in_blocks(&self, size: u32) -> Result<Storage, LayoutError> {
        let rule = self.span.iter().find(|rule| rule.data > 0);
        let (data, parity) = rule.map_or((1, 2), |rule| (rule.data, rule.parity));
        self.in_blocks(size, data, parity)
    }

    /// Returns how a span of `size` bytes is stored in `data` data blocks and `parity` parity blocks,
    /// regardless of the span policy.
    pub fn in_blocks(&self, size: u32, data: u32, parity: u32) -> Result<Storage, LayoutError> {
        let layout = Layout::choose(size, data, parity, self.cell_target)?;
        let rule = self.block.iter().find(|rule| rule.max_size >= layout.block_size());
        let class = rule.and_then(|rule| u8::try_from(rule.storage_class).ok());
        let none =
            || LayoutError::Policies(format!("no storage class for blocks of {}", layout.block_size()));
        let storage_class = class.ok_or_else(none)?;
        // Store a span in a bucket as a single block without parity, because cloud storage provides its own
        // redundancy.
        let is_object = storage_class == CLASS_CLOUD && !self.cloud_is_disks;
        let layout = if is_object { Layout::choose(size, 1, 0, self.cell_target)? } else { layout };
        let fitting = self.fitting.filter(|_| storage_class != CLASS_CLOUD);
        Ok(Storage::Blocks { layout: layout.with_fitting(fitting), storage_class })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use eggs_proto::pb::{SpanPolicy, StripePolicy};
    use proptest::prelude::*;

    fn layout_of(rules: &Rules, size: u32) -> (u32, u32, u32, u32) {
        match rules.storage(size).unwrap() {
            Storage::Inline => (0, 0, 0, 0),
            Storage::Blocks { layout: l, .. } => (l.data, l.parity, l.stripes, l.cell_size),
        }
    }

    #[test]
    fn default_policies_give_expected_layouts() {
        let rules = Rules::new(&Policies::default()).unwrap();
        assert_eq!((rules.span_bytes_max(), rules.inline_bytes_max()), (64 << 20, 4096));
        for (size, expected) in [
            (1, (0, 0, 0, 0)),
            (4096, (0, 0, 0, 0)),
            (4097, (1, 2, 1, 8192)),
            (65536, (1, 2, 1, 65536)),
            (65537, (4, 2, 1, 20480)),
            (1 << 20, (4, 2, 1, 256 << 10)),
            ((1 << 20) + 1, (4, 2, 2, 132 << 10)),
            (64 << 20, (4, 2, 64, 256 << 10)),
        ] {
            assert_eq!(layout_of(&rules, size), expected, "{size}");
        }
        assert!(rules.storage((64 << 20) + 1).is_err());
    }

    #[test]
    fn cloud_class_uses_one_block_in_buckets_but_parity_on_disks() {
        let rules = vec![BlockRule { max_size: BLOCK_BYTES_MAX, storage_class: CLASS_CLOUD.into() }];
        let block = Some(eggs_proto::pb::BlockPolicy { rules });
        let rules = Rules::new(&Policies { block, ..Policies::default() }).unwrap();
        assert_eq!(layout_of(&rules, 64 << 20), (1, 0, 256, 256 << 10));
        assert_eq!(layout_of(&rules.with_cloud_on_disks(true), 64 << 20), (4, 2, 64, 256 << 10));
    }

    #[test]
    fn invalid_layouts_are_rejected() {
        for (data, parity, stripes, cell, size) in [
            (0, 2, 1, 4096, 1),
            (17, 0, 1, 4096, 1),
            (4, 17, 1, 4096, 1),
            (4, 2, 0, 4096, 1),
            (4, 2, 257, 4096, 1),
            (4, 2, 1, 0, 1),
            (4, 2, 2, 4096, 4 * 4096),
            (4, 2, 1, u32::MAX, 1),
            (16, 2, 256, 16 << 20, 1),
            (4, 2, 1, 4096, 4 * 4096 + 1),
            (4, 2, 1, 4096, 0),
        ] {
            assert!(Layout::new(data, parity, stripes, cell, size).is_err(), "{data} {stripes} {cell}");
        }
        let rule = SpanRule { max_size: u32::MAX, data: 4, parity: 2 };
        let hostile = Policies { span: Some(SpanPolicy { rules: vec![rule] }), ..Policies::default() };
        assert!(Rules::new(&hostile).is_err());
    }

    proptest! {
        #[test]
        fn padding_stays_small(size in 1..=SPAN_BYTES_MAX, data in 1..=16u32, parity in 0..=16u32,
                               target in 0..=(32u32 << 20)) {
            let layout = Layout::choose(size, data, parity, target).unwrap();
            prop_assert!(layout.capacity() >= size as usize);
            prop_assert!(layout.cell_size.is_multiple_of(CELL_STEP));
            // The padding stays within the bound of CL-8.
            let cells = u64::from(layout.stripes) * u64::from(data);
            prop_assert!(layout.capacity() as u64 - u64::from(size) < cells * u64::from(CELL_STEP) + u64::from(data));
            // The last stripe is not all padding.
            prop_assert!((layout.stripes() - 1) * layout.stripe_size() < size as usize);
        }

        #[test]
        fn every_span_size_can_be_stored(size in 1..=(10u32 << 20), cell in 4096..=(16u32 << 20)) {
            let stripe = Some(StripePolicy { cell_size: cell });
            let rules = Rules::new(&Policies { stripe, ..Policies::default() }).unwrap();
            prop_assert!(rules.storage(size).is_ok());
        }
    }
}
