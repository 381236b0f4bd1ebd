//! Policies: defaults, inheritance and validation.
//!
//! The defaults are as follows (docs/internals/adr/0004). A file of at most 4 KiB is stored in the metadata,
//! which costs one request and one fsync, where a block would cost six. A file of up to 64 KiB is mirrored
//! three times, because three small writes are cheaper than six tiny ones. Larger files use RS(4,2) in spans
//! of up to 64 MiB, which takes 1.5 × the space, survives the loss of any two disks, and bounds a client's
//! buffers for a span. From level 5 on, those numbers and the class adapt to the drives: see [`complete`].

mod usual;

pub use self::usual::{complete, fitting, hold_parity, longest_span, of_root, root_spills};
use crate::limits::{
    BLOCK_BYTES_MAX, CELL_BYTES_MAX, CELL_BYTES_MIN, CLASS_CLOUD, CLASS_EMPTY, CLASS_FLASH, CLASS_HDD,
    CLASS_INLINE, DATA_BLOCKS_MAX, INLINE_BYTES_MAX, PARITY_BLOCKS_MAX, SPAN_BYTES_MAX,
};
use crate::lineage::Lineage;
use crate::pb::{
    BlockPolicy, BlockRule, Durability, Policies, Retention, SnapshotPolicy, SpanPolicy, SpanRule,
    StripePolicy,
};
use crate::{InodeId, retention};

pub const DEFAULT_INLINE_BYTES: u32 = 4 << 10;
pub const DEFAULT_MIRROR_BYTES: u32 = 64 << 10;
pub const DEFAULT_SPAN_BYTES: u32 = 64 << 20;
pub const DEFAULT_CELL_BYTES: u32 = 256 << 10;

/// Spans with an automatically chosen layout are mirrored up to this size. A hard disk reads 256 KiB in a
/// sixth of the time of a seek, and a stripe costs four seeks.
pub fn mirror_bytes_max(storage_class: u32) -> u32 {
    if storage_class == u32::from(crate::limits::CLASS_HDD) { 256 << 10 } else { DEFAULT_MIRROR_BYTES }
}

/// Returns the policies that apply below feature level 5 where nothing is set. Every field is present except
/// `retention`, whose settings [`crate::retention`] inherits.
pub fn defaults() -> Policies {
    Policies {
        snapshot: Some(SnapshotPolicy::default()),
        span: Some(SpanPolicy {
            rules: vec![
                SpanRule { max_size: DEFAULT_INLINE_BYTES, data: 0, parity: 0 },
                SpanRule { max_size: DEFAULT_MIRROR_BYTES, data: 1, parity: 2 },
                SpanRule { max_size: DEFAULT_SPAN_BYTES, data: 4, parity: 2 },
            ],
        }),
        block: Some(BlockPolicy {
            rules: vec![BlockRule { max_size: BLOCK_BYTES_MAX, storage_class: u32::from(CLASS_FLASH) }],
        }),
        stripe: Some(StripePolicy { cell_size: DEFAULT_CELL_BYTES }),
        retention: None,
    }
}

/// Returns how many block services the widest span of the defaults needs, and the free space that each needs
/// for one block.
pub fn default_blocks() -> (usize, u64) {
    let widest =
        defaults().span.into_iter().flat_map(|span| span.rules).max_by_key(|rule| rule.data + rule.parity);
    let (data, parity) = widest.map_or((1, 0), |rule| (rule.data.max(1), rule.parity));
    ((data + parity) as usize, u64::from(DEFAULT_SPAN_BYTES / data))
}

/// Returns the name of a storage class.
pub fn class_name(class: u32) -> String {
    match u8::try_from(class) {
        Ok(CLASS_EMPTY) => "EMPTY".to_owned(),
        Ok(CLASS_INLINE) => "INLINE".to_owned(),
        Ok(CLASS_HDD) => "HDD".to_owned(),
        Ok(CLASS_FLASH) => "FLASH".to_owned(),
        Ok(CLASS_CLOUD) => "CLOUD".to_owned(),
        _ => format!("CLASS{class}"),
    }
}

/// Returns the name of a layout with these block counts: `inline`, `mirror3`, `4+2`.
pub fn layout_name(data: u32, parity: u32) -> String {
    match (data, parity) {
        (0, _) => "inline".to_owned(),
        (1, parity) => format!("mirror{}", u64::from(parity) + 1),
        (data, parity) => format!("{data}+{parity}"),
    }
}

/// Merges policies, using `near` where it is set and `far` (a parent's policies, or the defaults) elsewhere.
#[must_use]
pub fn inherit(near: Policies, far: &Policies) -> Policies {
    let mut retention = retention::inherit(retention::own(&near), far.retention.as_ref());
    if let Some(retention) = &mut retention {
        retention.defaults = usual::inherited_mark(&near, far);
    }
    Policies {
        snapshot: near.snapshot.or(far.snapshot),
        span: near.span.or_else(|| far.span.clone()),
        block: near.block.or_else(|| far.block.clone()),
        stripe: near.stripe.or(far.stripe),
        retention,
    }
}

/// The policy `share`, if it is set.
pub fn share(policies: &Policies) -> Option<bool> {
    policies.retention.as_ref()?.share
}

/// Returns whether new files may have shared ranges (pieces) under these policies. Programs before feature
/// level 3 cannot read such files.
pub fn shares(policies: &Policies) -> bool {
    share(policies) == Some(true)
}

/// Sets or unsets `share` in a directory's own policies, without changing how its history is kept.
pub fn set_share(own: &mut Policies, share: Option<bool>) {
    if self::share(own) != share {
        let retention = Retention { share, ..retention::own(own).unwrap_or_default() };
        own.retention = (retention != Retention::default()).then_some(retention);
    }
}

/// Returns the policy `durable`, if it is set.
pub fn durable(policies: &Policies) -> Option<Durability> {
    Some(policies.retention.as_ref()?.durable()).filter(|&durable| durable != Durability::Unspecified)
}

/// Returns a value of the policy `durable` as users type it.
pub fn durable_name(durable: Durability) -> &'static str {
    match durable {
        Durability::Unspecified => "unset",
        Durability::Close => "close",
        Durability::Fsync => "fsync",
    }
}

/// Gathers the policies that apply in a directory: its own policies, and the inherited ones.
///
/// Read the directory that [`Inherited::missing`] names, and pass it to [`Inherited::add`], until none is
/// missing.
#[derive(Debug, Clone)]
pub struct Inherited {
    /// The policies gathered so far, without the defaults.
    pub policies: Policies,
    lineage: Lineage,
}

impl Inherited {
    /// Starts at `directory`, which is the first one to add.
    pub fn by(directory: InodeId) -> Inherited {
        Inherited { policies: Policies::default(), lineage: Lineage::of(directory) }
    }

    /// Returns the directory to add next, or `None` if all policies are gathered.
    pub fn missing(&self) -> Option<InodeId> {
        self.lineage.missing()
    }

    /// Adds the directory that `missing` returned, given the policies that are set on it and its parent.
    pub fn add(&mut self, own: &Policies, parent: InodeId) {
        self.policies = inherit(std::mem::take(&mut self.policies), own);
        self.lineage.add(parent);
    }
}

/// Minimum size of the spans that longer files are split into, because each span costs a row of metadata
/// regardless of its size.
const LAST_SPAN_BYTES_MIN: u32 = CELL_BYTES_MIN;

/// Validates policies, and returns a human-readable error if one is invalid. Absent fields are valid.
pub fn validate(policies: &Policies) -> Result<(), String> {
    if let Some(span) = &policies.span {
        validate_span(span)?;
    }
    if let Some(block) = &policies.block {
        ascending("block", block.rules.iter().map(|rule| rule.max_size))?;
        if let Some(rule) = block.rules.iter().find(|rule| !(2..=255).contains(&rule.storage_class)) {
            return Err(format!("block policy: storage class {} is not 2 to 255", rule.storage_class));
        }
        if block.rules.last().is_some_and(|rule| rule.max_size < BLOCK_BYTES_MAX) {
            return Err(
                "block policy: the last rule is for all longer blocks: leave its size away".to_owned()
            );
        }
    }
    if let Some(kept) = policies.retention.as_ref().and_then(|retention| retention.kept) {
        retention::validate(&kept)?;
    }
    if let Some(stripe) = &policies.stripe
        && !(CELL_BYTES_MIN..=CELL_BYTES_MAX).contains(&stripe.cell_size)
    {
        return Err(format!(
            "stripe policy: cell size {} is not {CELL_BYTES_MIN} to {CELL_BYTES_MAX}",
            stripe.cell_size
        ));
    }
    Ok(())
}

fn validate_span(span: &SpanPolicy) -> Result<(), String> {
    ascending("span", span.rules.iter().map(|rule| rule.max_size))?;
    for rule in &span.rules {
        let limit = if rule.data == 0 { INLINE_BYTES_MAX } else { SPAN_BYTES_MAX };
        if rule.max_size > limit {
            return Err(format!(
                "span policy: spans of {} bytes are over the limit of {limit}",
                rule.max_size
            ));
        }
        if rule.data > DATA_BLOCKS_MAX || rule.parity > PARITY_BLOCKS_MAX {
            return Err(format!(
                "span policy: ({}, {}) is over ({DATA_BLOCKS_MAX}, {PARITY_BLOCKS_MAX}) blocks",
                rule.data, rule.parity
            ));
        }
        if rule.data == 0 && rule.parity != 0 {
            return Err("span policy: an inline span has no parity".to_owned());
        }
    }
    let last = span.rules.last().copied().unwrap_or_default();
    if last.data == 0 {
        return Err("span policy: the last rule, for all that is longer, must be of blocks".to_owned());
    }
    if last.max_size < LAST_SPAN_BYTES_MIN {
        return Err(format!("span policy: the last rule must reach {LAST_SPAN_BYTES_MIN} bytes"));
    }
    Ok(())
}

fn ascending(what: &str, sizes: impl Iterator<Item = u32>) -> Result<(), String> {
    let sizes: Vec<u32> = sizes.collect();
    if sizes.is_empty() || sizes.len() > 32 {
        return Err(format!("{what} policy: 1 to 32 rules are needed"));
    }
    if sizes[0] == 0 || !sizes.is_sorted_by(|a, b| a < b) {
        return Err(format!("{what} policy: the rules' sizes must rise from above 0"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{InodeType, ShardId};

    #[test]
    fn the_defaults_are_valid_and_complete() {
        let defaults = defaults();
        validate(&defaults).unwrap();
        assert_eq!(inherit(Policies::default(), &defaults), defaults);
        assert_eq!(default_blocks(), (6, 16 << 20));
    }

    #[test]
    fn nearer_policies_win() {
        let near = Policies { stripe: Some(StripePolicy { cell_size: 8192 }), ..Policies::default() };
        let merged = inherit(near, &defaults());
        assert_eq!(merged.stripe.unwrap().cell_size, 8192);
        assert_eq!(merged.span, defaults().span);
    }

    #[test]
    fn directory_inherits_from_all_ancestors() {
        let cells = |cell_size| Policies { stripe: Some(StripePolicy { cell_size }), ..Policies::default() };
        let [top, below] = [1, 2].map(|n| InodeId::new(InodeType::Directory, ShardId(3), n));
        let gather = |tree: &[(InodeId, Policies, InodeId)]| {
            let mut inherited = Inherited::by(below);
            let mut lineage = Lineage::of(below);
            for (directory, own, parent) in tree {
                assert_eq!(inherited.missing(), Some(*directory));
                inherited.add(own, *parent);
                lineage.add_with(own, *parent);
            }
            assert_eq!(inherited.policies, lineage.policies);
            assert_eq!(inherited.missing(), None);
            inherited.policies
        };
        let nothing = Policies::default;
        let root = (InodeId::ROOT, Policies { span: defaults().span, ..cells(4096) }, InodeId::ROOT);
        let found = gather(&[(below, nothing(), top), (top, cells(8192), InodeId::ROOT), root]);
        assert_eq!(found, Policies { span: defaults().span, ..cells(8192) });
        // An ancestor was removed, and two directories were moved into each other while they were being read.
        assert_eq!(gather(&[(below, nothing(), top), (top, cells(8192), InodeId::NULL)]), cells(8192));
        assert_eq!(gather(&[(below, nothing(), top), (top, cells(8192), below)]), cells(8192));
    }

    #[test]
    fn invalid_policies_are_refused() {
        let span = |rules: &[(u32, u32, u32)]| Policies {
            span: Some(SpanPolicy {
                rules: rules
                    .iter()
                    .map(|&(max_size, data, parity)| SpanRule { max_size, data, parity })
                    .collect(),
            }),
            ..Policies::default()
        };
        assert!(validate(&span(&[])).is_err());
        assert!(validate(&span(&[(0, 1, 1)])).is_err());
        assert!(validate(&span(&[(10, 1, 1), (10, 4, 2)])).is_err());
        assert!(validate(&span(&[(10, 17, 1)])).is_err());
        assert!(validate(&span(&[(u32::MAX, 4, 2)])).is_err());
        assert!(validate(&span(&[(INLINE_BYTES_MAX + 1, 0, 0)])).is_err());
        assert!(validate(&span(&[(10, 0, 1)])).is_err());
        assert!(validate(&span(&[(10, 0, 0), (1 << 20, 10, 4)])).is_ok());
        assert!(validate(&span(&[(1 << 20, 17, 0)])).is_err());
        assert!(validate(&span(&[(1 << 20, 1, 17)])).is_err());
        // Every layout from one block up to 16 data and 16 parity blocks is allowed, mirrored or not.
        for (data, parity) in (1..=16).flat_map(|data| (0..=16).map(move |parity| (data, parity))) {
            assert_eq!(validate(&span(&[(SPAN_BYTES_MAX, data, parity)])), Ok(()), "({data}, {parity})");
        }
        assert!(validate(&span(&[(1 << 20, 4, 2), (1 << 20, 4, 2)])).is_err(), "sizes that do not rise");
        // Files longer than the last rule are split into spans of that rule's size.
        assert!(validate(&span(&[(INLINE_BYTES_MAX, 0, 0)])).is_err());
        assert!(validate(&span(&[(CELL_BYTES_MIN - 1, 1, 2)])).is_err());
        assert!(validate(&span(&[(CELL_BYTES_MIN, 1, 2)])).is_ok());
        let stripe = |cell_size| Policies { stripe: Some(StripePolicy { cell_size }), ..Policies::default() };
        assert!(validate(&stripe(CELL_BYTES_MIN - 1)).is_err());
        assert!(validate(&stripe(CELL_BYTES_MAX + 1)).is_err());
        assert!(validate(&stripe(CELL_BYTES_MIN)).is_ok());
        let block = |rules: &[(u32, u32)]| Policies {
            block: Some(BlockPolicy {
                rules: rules
                    .iter()
                    .map(|&(max_size, storage_class)| BlockRule { max_size, storage_class })
                    .collect(),
            }),
            ..Policies::default()
        };
        assert!(validate(&block(&[])).is_err());
        assert!(validate(&block(&[(BLOCK_BYTES_MAX, 1)])).is_err());
        assert!(validate(&block(&[(BLOCK_BYTES_MAX, 256)])).is_err());
        assert!(validate(&block(&[(BLOCK_BYTES_MAX - 1, 2)])).is_err());
        assert!(validate(&block(&[(1 << 20, 3), (BLOCK_BYTES_MAX, 2)])).is_ok());
    }
}
